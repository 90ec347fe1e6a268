"""Generates a scenario from a seed: the ring, settings, network conditions, faults and clients.

    default     used by `run(seed)`: at least 20 s of 100 operations per second
    short       a few seconds with fewer operations, for quick tests
    calm        a short run without faults, in which every operation must succeed
    membership  nodes join, leave, fail and are replaced, under load and faults
    deletes     keys are deleted, purged and rewritten under all faults; no tombstone may remain
    turnover    `deletes` combined with membership changes
    returns     isolated nodes are removed and then return with writes that only they have
    wan         hot keys on slow links, under faults and then without; no hint may remain under load
    swarm       any combination of features (see `swarm`); the default for campaigns
    slow-pages  `swarm` with pages that must be read ahead

A profile is a function from a seed to a `Draw`. `presets` and `partial` have more.
Those here have their own, because injected bugs need their exact timing (see `bugs.triggers`).
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace

from dynamo.core.base.config import Config
from dynamo.core.quorum.levels import quorum
from dynamo.sim.admin.operators import Step
from dynamo.sim.checkers.oracle import NEVER_MS
from dynamo.sim.clients.client_profiles import generate_clients, with_extra_actions
from dynamo.sim.clients.workload import ClientProfile
from dynamo.sim.failures import force
from dynamo.sim.failures.faults import KINDS, LOSSES
from dynamo.sim.hardware.network import NetworkConditions
from dynamo.sim.runs import partial, presets, ring_changes
from dynamo.sim.runs.environment import broken, extreme, network
from dynamo.sim.runs.features import FEATURES
from dynamo.sim.runs.scenario import Draw
from dynamo.sim.runs.swarm import choose, generate

# Faults of one process at a time on a reliable network, so that no replica is unreachable.
SINGLE = ("kill", "before", "after", "sending", "loop", "unreadable", "fsync", "skew", "strobe")
FAULTS_WITH_CLONES = ("kill", "after", "loop", "blackout", "pause", "split", "isolate", "slow")


def short(seed: int) -> Draw:
    """A few seconds, for quick tests."""
    rng = random.Random(f"{seed}/draw")
    nodes = rng.choice((3, 3, 4, 5, 5, 6))
    scenario = _generate(seed, rng, nodes, "short")
    return replace(
        scenario,
        longest_ms=min(rng.choice((100, 500, 1_500, 4_000)), _longest_ms(scenario)),
        load_ms=rng.choice((2_000, 4_000, 6_000)),
        core_ms=500 if scenario.broken else 0,
    )


def default(seed: int) -> Draw:
    """The scenario for campaigns: long enough for faults to interact."""
    rng = random.Random(f"{seed}/draw")
    nodes = rng.choice((3, 3, 4, 5, 5, 5, 6, 7))
    scenario = _generate(seed, rng, nodes, "default")
    return replace(
        scenario,
        every_ms=rng.choice((200, 500, 1_000, 2_000)),
        longest_ms=min(rng.choice((300, 1_000, 2_000, 5_000)), _longest_ms(scenario)),
        load_ms=20_000,
        core_ms=2_000 if scenario.broken else 0,
    )


def calm(seed: int) -> Draw:
    """A scenario without faults, extreme settings or cancellations."""
    rng = random.Random(f"{seed}/draw")
    nodes = rng.choice((3, 4, 5))
    scenario = _generate(seed, rng, nodes, "calm")
    clients = tuple(
        client and replace(client, hasty=0.0, weights={**client.weights, "pile": 0, "quit": 0})
        for client in scenario.habits
    )
    return replace(
        scenario,
        kinds=(),
        weather=NetworkConditions(),
        forced=(),
        broken=(),
        load_ms=3_000,
        habits=clients,
    )


def membership(seed: int) -> Draw:
    """A changing ring. Disks lose data only when their machines are abandoned."""
    rng = random.Random(f"{seed}/draw")
    nodes = rng.choice((3, 4, 5, 5, 6))
    scenario = _generate(seed, rng, nodes, "membership")
    n = rng.choice((2, 3, 3, 3, 3, 4))
    r, w = rng.choice(((0, 0), (0, 0), (0, 0), (1, n), (n, 1)))
    config = replace(
        scenario.config,
        n=n,
        r=r,
        w=w,
        partitions=rng.choice((4, 8, 16, 32)),
        gossip_ms=rng.choice((50, 200, 500)),
        transfer_arcs=rng.choice((1, 4, 8)),
        transfer_bytes_per_s=rng.choice((20_000, 1 << 25)),
    )
    load_ms = rng.choice((6_000, 10_000, 15_000))
    steps = ring_changes.StepGenerator(rng, scenario.names, load_ms, n).draw()
    return replace(
        scenario,
        config=config,
        kinds=ring_changes.kinds(rng),
        steps=steps,
        load_ms=load_ms,
        singly=False,
        longest_ms=rng.choice((100, 500, 1_500)),
        every_ms=rng.choice((300, 1_000, 3_000)),
        habits=with_extra_actions(
            seed, generate_clients(rng, config, nodes, rng.random() < 0.5, rng.random() < 0.2)
        ),
        work_ms=rng.choice((0, 2, 3, 4, 6)),
        broken=(),
        core_ms=0,
        durability="fsync",
        interval_ms=0,
        forced=(),
        zones=rng.choice(((), (), ("a", "b"), ("a", "b", "c"))),
    )


def deletes(seed: int) -> Draw:
    """Keys are created, deleted and recreated.

    Deadlines are short, so tombstones are purged within a second or two, during the other activity.
    """
    rng = random.Random(f"{seed}/draw")
    nodes = rng.choice((3, 3, 4, 5, 5, 6))
    scenario = _generate(seed, rng, nodes, "deletes")
    config = replace(_short_deadlines(rng, scenario.config), partitions=rng.choice((1, 2, 4, 8)))
    return replace(
        scenario,
        config=config,
        buries=True,
        load_ms=rng.choice((5_000, 8_000, 12_000)),
        every_ms=rng.choice((200, 500, 1_000, 2_000)),
        longest_ms=min(rng.choice((300, 1_000, 3_000)), _longest_ms(scenario)),
        core_ms=1_000 if scenario.broken else 0,
        habits=tuple(client and _deleting(rng, client) for client in scenario.habits),
        forced=scenario.forced + force.draw_chances(rng, force.OF_PURGES),
    )


def turnover(seed: int) -> Draw:
    """A ring that changes while keys are deleted, collected and written again."""
    scenario, rng = membership(seed), random.Random(f"{seed}/turnover")
    return replace(
        scenario,
        profile="turnover",
        buries=True,
        config=_short_deadlines(rng, scenario.config),
        forced=force.draw_chances(rng, force.OF_TREES, 0.5),
        habits=tuple(client and _deleting(rng, client) for client in scenario.habits),
    )


def returns(seed: int) -> Draw:
    """Isolated nodes are removed and then return.

    They have writes that exist nowhere else, and keys that were deleted and purged meanwhile.
    """
    scenario, rng = turnover(seed), random.Random(f"{seed}/returns")
    cut = (rng.choice([f"n{number}" for number in range(1, 6)]),)
    steps = (Step(rng.randrange(500, 2_000), "expel", cut),)
    config = replace(scenario.config, n=3, r=0, w=rng.choice((0, 0, 1)))
    return replace(
        scenario,
        profile="returns",
        nodes=5,
        config=config,
        steps=steps,
        load_ms=14_000,
        kinds=rng.choice(((), scenario.kinds)),
        drift=(),
        broken=(),
    )


def _short_deadlines(rng: random.Random, config: Config) -> Config:
    """Shorten the deadlines so that tombstones are purged within a second or two."""
    return replace(
        config,
        timeout_ms_max=rng.choice((150, 300, 600)),
        background_timeout_ms=rng.choice((50, 150, 400)),
        exchange_ms=rng.choice((60, 200, 1_000)),
        ids_max=500_000,
    )


def _deleting(rng: random.Random, client: ClientProfile) -> ClientProfile:
    """Return the same client, changed to mostly delete and rewrite keys."""
    if client.loner:
        return client
    kept = {name: weight // 4 for name, weight in client.weights.items()}
    weights = {**kept, "exhume": 100, "remove": 20, "churn": rng.choice((0, 20)), "borrow": 10}
    mortal = rng.choice((0.0, 0.1, 0.3))
    return replace(client, weights=weights, mortal=mortal, lanes=max(8, client.lanes))


def wan(seed: int) -> Draw:
    """Hot keys at a round trip of 160 to 300 ms, with the default timeouts.

    Faults end after six seconds, and the load continues until `HandoffChecker` has checked the
    ring.
    """
    scenario, rng = short(seed), random.Random(f"{seed}/wan")
    config = Config(
        partitions=4,
        timeout_ms_max=3_000,
        background_timeout_ms=2_000,
        probe_ms=500,
        suspicion_ms=1_500,
        exchange_ms=3_000,
    )
    weights = {"read": 1, "modify": 1, "blind": 1, "set": 4, "count": 2}
    client = ClientProfile(weights, keys=3, hot=0.7, think_ms=30, timeout_ms=3_000, lanes=8)
    return replace(
        scenario,
        profile="wan",
        checks_handoff=True,
        nodes=rng.choice((3, 3, 4, 5)),  # three nodes have no fallback node
        config=config,
        weather=NetworkConditions(
            delay_ms=rng.randrange(80, 151), jitter_ms=rng.choice((0, 3, 10))
        ),
        kinds=("kill", *rng.sample(FAULTS_WITH_CLONES[1:], 2)),
        every_ms=rng.choice((700, 2_000)),
        longest_ms=rng.choice((500, 2_500)),
        load_ms=18_000,
        core_ms=12_000,
        habits=(client, client, replace(client, wandering=True)),
        durability="fsync",
        interval_ms=0,
        singly=False,
        drift=(),
        forced=(),
        broken=(),
    )


def swarm(seed: int) -> Draw:
    """Any combination of features."""
    return replace(generate(seed, choose(seed), "swarm"), drills=True)


def slow_pages(seed: int) -> Draw:
    """A swarm scenario in which scans and background work must read their pages ahead."""
    chosen = {*choose(seed), "read-ahead"}
    features = tuple(name for name in FEATURES if name in chosen)
    return replace(generate(seed, features, "slow-pages"), drills=True)


PROFILES: dict[str, Callable[[int], Draw]] = {
    "default": default,
    "short": short,
    "calm": calm,
    "membership": membership,
    "deletes": deletes,
    "turnover": turnover,
    "clones": presets.clones,
    "returns": returns,
    "conditions": presets.conditions,
    "groups": presets.groups,
    "expiry": presets.expiry,
    "wan": wan,
    "available": presets.available,
    "hot": presets.hot,
    "replicas": presets.replicas,
    "scatter": presets.scatter,
    "sites": presets.sites,
    "space": presets.space,
    "bad-node": partial.bad_node,
    "thin-link": partial.thin_link,
    "busy-link": partial.busy_link,
    "large": presets.large,
    "slow-pages": slow_pages,
    "swarm": swarm,
}


IN_TURN = ("short", "membership", "deletes")


def in_turn(seed: int) -> Draw:
    """Rotate through the profiles by seed, so that a campaign covers all of them."""
    return PROFILES[IN_TURN[seed % len(IN_TURN)]](seed)


def draw(seed: int, profile: str = "default") -> Draw:
    """Return the scenario for a seed and `profile`."""
    return PROFILES[profile](seed)


def _longest_ms(scenario: Draw) -> int:
    # Where retries are checked, no node stays down for longer than put ids are remembered.
    return 1_500 if scenario.singly else NEVER_MS


def _generate(seed: int, rng: random.Random, nodes: int, profile: str) -> Draw:
    long = profile == "default"
    n = rng.choice((*(3,) * (10 if long else 6), 1, 2, 4, 5))
    config = _config(rng, nodes, n, long)
    durability = "interval" if rng.random() < 0.25 else "fsync"
    conditions, kinds = network(rng), _kinds(seed, rng, config, nodes, durability)
    singly = rng.random() < 0.15
    if singly:
        # Duplicates from retries are violations here, and are not excused.
        conditions, kinds, durability = NetworkConditions(), SINGLE, "fsync"
    encode = seed % 8 == 7
    if encode and not singly and rng.random() < 0.6:
        conditions = replace(conditions, corrupt=rng.choice((0.001, 0.01, 0.05)))
    names = [f"n{i + 1}" for i in range(nodes)]
    forced = force.draw_chances(rng) if rng.random() < 0.35 and not singly else ()
    trees = random.Random(f"{seed}/trees")
    if trees.random() < 0.35 and profile != "calm":
        forced += force.draw_chances(trees, force.OF_TREES, 0.5)
        forced += force.draw_chances(trees, force.OF_RESTARTS, 0.5)
    exact = rng.random() < 0.5  # no auto puts
    if not singly and profile != "calm" and rng.random() < 0.4:
        config = extreme(rng, config)
    return Draw(
        seed=seed,
        nodes=nodes,
        config=config,
        weather=conditions,
        kinds=kinds,
        every_ms=rng.choice((100, 300, 300, 1_000)),
        longest_ms=0,
        load_ms=0,
        habits=with_extra_actions(
            seed, generate_clients(rng, config, nodes, exact, profile != "default")
        ),
        encode=encode,
        split=rng.random() < (0.1 if profile == "default" else 0.3),
        notice_lost=rng.random() < 0.7,
        # A step that waits for a disk takes milliseconds, in which its inbox fills.
        work_ms=rng.choice((0, 4, 4, 5, 5, 6, 6, 8, 8, 10) if long else (0, 0, 0, 1, 3)),
        singly=singly,
        profile=profile,
        durability=durability,
        interval_ms=rng.choice((50, 300, 1_000)) if durability == "interval" else 0,
        drift=tuple(rng.randrange(-100, 101) for _ in names) if rng.random() < 0.4 else (),
        forced=forced,
        broken=broken(rng, names) if rng.random() < 0.6 else (),
    )


def _config(rng: random.Random, nodes: int, n: int, long: bool) -> Config:
    replica_count = min(n, nodes)
    r, w = rng.choice(((0, 0), (0, 0), (0, 0), (1, replica_count), (replica_count, 1), (1, 1)))
    # Long runs use more realistic settings. Otherwise half of their messages would be probes.
    probe_ms = rng.choice((300, 1_000, 1_000, 2_000) if long else (50, 100, 300))
    probe_timeout_ms = rng.choice((20, 40))
    return Config(
        n=n,
        r=r,
        w=w,
        partitions=rng.choice((4, 8, 16, 64)),
        timeout_ms_max=rng.choice((1_000, 5_000)),
        replica_timeout_ms=rng.choice((50, 100, 150) if long else (10, 30, 80)),
        hedge_ms_max=rng.choice((30, 50, 50) if long else (3, 10, 30)),
        background_timeout_ms=rng.choice((100, 400, 1_500)),
        probe_ms=probe_ms,
        probe_timeout_ms=probe_timeout_ms,
        suspicion_ms=probe_timeout_ms + rng.choice((40, 200, 800)),
        hint_batch=rng.choice((1, 2, 64)),
        exchange_ms=rng.choice((500, 2_000, 3_000) if long else (100, 300, 1_000, 3_000)),
        exchange_rows=rng.choice((4, 8, 64, 256) if long else (1, 2, 8, 256)),
        exchange_arcs=rng.choice((1, 4)),
        gossip_ms=rng.choice((1_000, 3_000)) if long else 1_000,
    )


def _kinds(
    seed: int, rng: random.Random, config: Config, nodes: int, durability: str
) -> tuple[str, ...]:
    """Choose random fault kinds, including data loss only if W tolerates it."""
    if rng.random() < 0.06:
        return ()
    replica_count = min(config.n, nodes)
    w = config.w or quorum(replica_count)
    share = rng.choice((0.1, 0.3, 0.5))
    kinds = [kind for kind in KINDS if kind != "block" and rng.random() < share]
    # A separate generator keeps older seeds unchanged.
    if random.Random(f"{seed}/block").random() < share:
        kinds.append("block")
    if w < 2 or replica_count < 2:
        kinds = [kind for kind in kinds if kind not in LOSSES]
    if durability == "fsync":
        kinds = [kind for kind in kinds if kind != "power"]
    return tuple(kinds)
