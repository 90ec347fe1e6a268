"""Starts nodes that all have empty disks: once to create the ring, and once unmounted (G9).

A first start must produce one ring, whichever members have a permit and however often they crash.
Later, no node may serve until a disk with the ring is back.
"""

from __future__ import annotations

import random

from dynamo.sim.checkers.availability import settle_ms
from dynamo.sim.cluster.checked_world import CheckedWorld

CRASHES_MAX = 4
STEP_MS_MAX = 80  # less than a node needs to find its peers and sync


def interrupt_first_start(world: CheckedWorld) -> None:
    """Give permits to some initial members, and start and crash all of them in a random order."""
    rng, names = random.Random(f"{world.seed}/first start"), list(world.hosts)
    world.census.permits = set(rng.sample(names, rng.randint(1, len(names))))
    for name in rng.sample(names, len(names)):
        world.start(name)
        for _ in range(rng.randrange(CRASHES_MAX)):
            world.run_until(world.now_ms + rng.randrange(STEP_MS_MAX))
            crashed = rng.choice(names)
            if world.hosts[crashed].node is not None:
                world.kill(crashed)
                world.start(crashed)
    world.mark("first start interrupted")


def restart_unmounted(world: CheckedWorld) -> None:
    """Run every node of a converged ring on an empty disk, and then on its own again."""
    names, judges = list(world.running), world.judges
    disks = {name: world.hosts[name].disk for name in names}
    for name in names:
        world.end(name)
    world.judges = []  # they would take the empty disks for a loss
    for name in names:
        world.replace_disk(world.hosts[name])
        world.start(name)
    world.run_until(world.now_ms + 2 * settle_ms(world.config))
    for name in names:
        node = world.hosts[name].node
        if node is not None and node.cluster.confirmed:
            world.oracle.accuse("G9", b"", f"{name} has a ring, although every disk is empty")
        world.kill(name)
        world.hosts[name].disk = disks[name]
    world.judges = judges
    for name in names:
        world.start(name)
    world.mark("restarted on unmounted disks")
