"""Checks that a ring with finite disks accepts puts again once its live data fits (I32).

A disk keeps its size when the faults end. Only if the live data does not fit is it enlarged, as an
operator would have to, and then by no more than that data needs. The ring must free the rest
itself: it is not at rest while a disk is full (see `convergence`). Finally, a large put through
each member must reach all its replicas.
"""

from __future__ import annotations

import random
from functools import reduce

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import ASIDE, CORRUPT
from dynamo.core.values import dvv
from dynamo.sim.checkers.history import OK
from dynamo.sim.checkers.stored_rows import clock_of
from dynamo.sim.clients.caching import TTLS_MS, VALUE_BYTES, new_key, put_large
from dynamo.sim.clients.workload import ClientProfile, Lane, Levels, SimClient
from dynamo.sim.cluster.checked_world import CheckedWorld

ROW_BYTES = 400  # a key's row and hint without their payloads, with index entries and put ids
SPARE_BYTES = 2 * VALUE_BYTES  # for the cluster state, and for one more value
RETRY_MS = 200


def fit_live_data(world: CheckedWorld) -> None:
    """Enlarge each finite disk that is too small for the live data of the ring."""
    disks = [host.disk for host in world.hosts.values()]
    if not any(disk.size_bytes for disk in disks):
        return
    needed = SPARE_BYTES + _live_bytes(world)
    for disk in disks:
        quarantined = disk.bytes_in(ASIDE) + disk.bytes_in(CORRUPT)  # kept for an operator
        if disk.size_bytes < needed + quarantined:
            disk.size_bytes = needed + quarantined
            world.marks["disk enlarged for live data"] = 1


def _live_bytes(world: CheckedWorld) -> int:
    """Return the size of a row and a hint of each key, without what is deleted or expires soon."""
    members = [host for name, host in world.hosts.items() if world.census.inside(name)]
    members = [host for host in members if not host.is_destroyed]
    clocks = sorted(host.wall_ms for host in members)
    soon_ms = world.now_ms + clocks[(len(clocks) - 1) // 2] + max(TTLS_MS)
    size = 0
    for storage_key in dict.fromkeys(x for host in world.hosts.values() for x in host.disk.skeys()):
        objs = [obj for host in world.hosts.values() for obj in host.disk.held(storage_key)]
        merged: dvv.Clock = reduce(dvv.merge, map(clock_of, objs), [])
        size += ROW_BYTES + 2 * sum(len(value[dvv.PAYLOAD]) for value in dvv.live(merged, soon_ms))
    return size


def check_puts(world: CheckedWorld, limit_ms: int) -> None:
    """Check that each member of a converged ring stores a large value within `limit_ms`."""
    sites = [world.network.site_of(name) for name in world.census.owners]
    members = [name for name in world.running if world.census.inside(name)]
    for name in members:
        if world.network.site_of(name) in sites:
            _check_put(world, name, world.now_ms + limit_ms)


def _check_put(world: CheckedWorld, node: str, until_ms: int) -> None:
    site = world.network.site_of(node)
    profile = ClientProfile({}, timeout_ms=1_000, pinned=node, acts=1, site=site)
    rng = random.Random(f"{world.seed}/space/{node}")
    client = SimClient(f"space-{node}", profile, world, rng, until_ms)
    has_ended = False

    def put_until_stored(client: SimClient) -> Lane:
        nonlocal has_ended
        levels = Levels(w=m.ALL, pw=m.ALL)
        while (yield from put_large(client, new_key(client), 1, levels=levels)).status != OK:
            if world.now_ms >= until_ms:
                text = f"the live data fits, but no put through {node} succeeds: {client.counts}"
                world.oracle.accuse("I32", b"", text)
                break
            yield RETRY_MS
        has_ended = True

    client.begin(world.now_ms + 1, put_until_stored)
    while not has_ended:
        world.run_until(world.now_ms + 10)
