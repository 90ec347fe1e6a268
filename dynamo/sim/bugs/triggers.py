"""Small scenarios that trigger one injected bug quickly.

Ordinary seeds trigger a bug only by chance, and any change to the core changes which seed does. For
tests, each bug therefore declares the conditions that it needs and gets a scenario that
repeats them for a second or two:

    scenario_with("wipe", every_ms=40, keys=12)    disks are lost in turn, under many keys

Unspecified options come from `CONFIG` and `CLIENT`, and no other faults occur. The seed determines
frame order, client actions and fault targets. The usual invariants are checked.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any

from dynamo.core.base.config import Config
from dynamo.core.quorum.levels import quorum
from dynamo.sim.admin.operators import Step
from dynamo.sim.clients.client_profiles import ClientProfile, Levels, strict
from dynamo.sim.failures.faults import Fault
from dynamo.sim.hardware.network import NetworkConditions
from dynamo.sim.runs.scenario import Draw
from dynamo.sim.runs.simulation import faults_of

Trigger = Callable[[Draw], Draw]

NODES = 5
CONFIG = Config(
    n=3,
    partitions=4,
    timeout_ms_max=1_000,
    replica_timeout_ms=20,
    hedge_ms_max=10,
    background_timeout_ms=100,
    probe_ms=50,
    probe_timeout_ms=20,
    suspicion_ms=60,
    hint_batch=4,
    exchange_ms=200,
    exchange_rows=8,
    gossip_ms=1_000,
)
WEIGHTS = {
    "read": 2,
    "modify": 4,
    "blind": 1,
    "auto": 1,
    "remove": 1,
    "cold": 1,
    "churn": 1,
    "chain": 1,
    "borrow": 1,
    "set": 1,
}
CLIENT = ClientProfile(weights=WEIGHTS, keys=2, think_ms=5, timeout_ms=300, lanes=2)
CONFIG_FIELDS = {field.name for field in fields(Config)}
CLIENT_FIELDS = {field.name for field in fields(ClientProfile)}

SETTLED_MS = 150
WEIGHTS_MAX = (1, 3, 20)  # node weights, from an ordinary share to nearly everything
LOSSY = NetworkConditions(
    jitter_ms=3, loss=0.1, double=0.1, straggle=0.05, straggle_ms=300, replay=0.05
)
LATE = NetworkConditions(jitter_ms=1, straggle=0.4, straggle_ms=80)
# Most attempts to repair the replicas fail.
UNREPAIRED = (
    ("page lost", 0.3),
    ("page answer lost", 0.2),
    ("comparison lost", 0.5),
    ("repair lost", 0.7),
)
UNDER_REPLICATED = (*UNREPAIRED, ("copies lost", 0.4))  # and there is much to repair


def scenario_with(
    *kinds: str,
    clients: int = 4,
    apart: bool = False,
    strictly: bool = False,
    reweight_ms: int = 0,
    **changes: Any,
) -> Trigger:
    """Describe a scenario with continuous faults of these kinds.

    `apart` gives each client its own coordinator. `strictly` uses overlapping quorums.
    `reweight_ms` is the interval between weight changes, which keep partitions moving. `changes`
    sets fields of `Config`, `ClientProfile` or `Draw`.
    """
    config = replace(CONFIG, **{name: x for name, x in changes.items() if name in CONFIG_FIELDS})
    client = replace(CLIENT, **{name: x for name, x in changes.items() if name in CLIENT_FIELDS})
    others = {name: x for name, x in changes.items() if name not in CONFIG_FIELDS | CLIENT_FIELDS}
    nodes = others.pop("nodes", NODES)
    replica_count = min(config.n, nodes)
    if strictly:
        client = replace(client, levels=_overlapping(config, replica_count))
    many = [
        replace(
            client,
            forgetful=i == 0,
            sloppy=client.sloppy and i != 1,
            pinned=f"n{i % nodes + 1}" if apart else "",
        )
        for i in range(clients)
    ]
    sole_writer = ClientProfile(
        weights={"read": 1, "modify": 5},
        think_ms=10,
        timeout_ms=500,
        sloppy=False,
        loner=True,
        levels=strict(config, replica_count),
    )
    usual: dict[str, Any] = {
        "load_ms": 1_500, "every_ms": 100, "longest_ms": 300, "steps": (),
        "encode": False, "split": False, "work_ms": 0, "singly": False, "durability": "fsync",
        "interval_ms": 0, "drift": (), "forced": (), "broken": (), "core_ms": 0, "zones": (),
        "sync_ms": 0, "weather": NetworkConditions(jitter_ms=2),
    }  # fmt: skip

    def trigger(scenario: Draw) -> Draw:
        tailored = replace(
            scenario,
            nodes=nodes,
            config=config,
            habits=(*many, sole_writer),
            kinds=kinds,
            **{**usual, **others},
        )
        if reweight_ms:
            tailored = replace(
                tailored, steps=(*tailored.steps, *_reweight_steps(tailored, reweight_ms))
            )
        return _after_restart(tailored) if tailored.steps else tailored

    return trigger


def _after_restart(scenario: Draw) -> Draw:
    """Restart all processes once, because new stores abstain from votes for seconds (V7)."""
    return replace(scenario, faults=(Fault(SETTLED_MS, "blackout", "n1", 1), *faults_of(scenario)))


def _overlapping(config: Config, replica_count: int) -> Levels:
    """Return the smallest read quorum that overlaps with W."""
    w = max(config.w, quorum(replica_count))
    return Levels(r=replica_count - w + 1, w=w, pr=replica_count - w + 1, pw=w)


def _reweight_steps(scenario: Draw, every_ms: int) -> tuple[Step, ...]:
    """Pairs of operators change weights and change them back, through different nodes."""
    rng = random.Random(f"{scenario.seed}/restless")
    return tuple(
        Step(
            at_ms + rng.choice((0, 30)),
            "reweight",
            (rng.choice(scenario.names),),
            rng.randrange(scenario.nodes),
            rng.choice(WEIGHTS_MAX),
        )
        for at_ms in range(100, scenario.load_ms - 300, every_ms)
        for _ in range(2)
    )


def moving(*kinds: str, **changes: Any) -> Trigger:
    """Partitions move back and forth while clients check for missing data."""
    return scenario_with(
        *kinds,
        **{
            "apart": True,
            "strictly": True,
            "reweight_ms": 250,
            "load_ms": 3_000,
            "gossip_ms": 100,
            "partitions": 8,
            "keys": 6,
            "exchange_ms": 3_000,
            "transfer_arcs": 8,
            "transfer_bytes_per_s": 1 << 25,
            **changes,
        },
    )


def _lost(*steps: Step) -> Trigger:
    """Apply these steps to a ring whose members learn of decisions late."""
    forced = (("register lost", 0.5), ("page lost", 0.1))
    return moving(reweight_ms=0, partitions=32, forced=forced, steps=steps)


DEFAULT_TRIGGER = scenario_with("kill", "pause", "isolate", every_ms=150, longest_ms=500)
RACES = scenario_with()
CRASHES = scenario_with("kill", "after", "sending", every_ms=80)


def crashing(**changes: Any) -> Trigger:
    """One process at a time crashes before responding, to test how its clients react."""
    return scenario_with(
        "after",
        "sending",
        **{
            "nodes": 3,
            "every_ms": 40,
            "longest_ms": 100,
            "weather": NetworkConditions(),
            "singly": True,
            **changes,
        },
    )


COORDINATOR_CRASHES = crashing()
# The contacted node is not a replica, and forwards to replicas that are slow or reject requests.
FORWARDS = scenario_with(
    nodes=6,
    n=2,
    wandering=True,
    tries=1,
    timeout_ms=500,
    weather=NetworkConditions(jitter_ms=60),
    forced=(("overloaded", 0.5),),
)
BLIND_WRITES = {"read": 1, "modify": 2, "blind": 10}


def contested(**changes: Any) -> Trigger:
    """Uncoordinated operators move the same partitions, with little client load."""
    lost = (("news lost", 0.7), ("register lost", 0.3), ("vote lost", 0.2), ("promise lost", 0.2))
    return moving(
        **{
            "reweight_ms": 150,
            "gossip_ms": 500,
            "partitions": 16,
            "clients": 1,
            "lanes": 1,
            "think_ms": 50,
            "exchange_ms": 500,
            "forced": lost,
            **changes,
        }
    )


CONTESTED = contested()
# Ballots cross in transit.
CROSSING_BALLOTS = contested(weather=NetworkConditions(delay_ms=10, jitter_ms=40))
# A joining node is lost and removed while it is receiving its partitions.
JOINER_LOST = _lost(Step(200, "join", ("n6",)), Step(500, "remove", ("n6",)))
# A machine is permanently lost and force-removed while clients read keys that were written once.
# Half of its last writes are on only one other disk, and only the move replicates them.
FORCE_REMOVED = moving(
    reweight_ms=0,
    load_ms=2_500,
    keys=60,
    weights={"read": 4, "modify": 2},
    partitions=16,
    transfer_arcs=16,
    replica_timeout_ms=400,
    timeout_ms=900,
    forced=(("copies lost", 0.4), ("repair lost", 0.7)),
    steps=(Step(800, "remove", ("n1",)),),
)
# One node joins and another leaves, a few partitions at a time.
SLOW_MOVES = moving(
    reweight_ms=0,
    load_ms=2_000,
    gossip_ms=500,
    partitions=32,
    transfer_arcs=2,
    clients=1,
    lanes=1,
    think_ms=50,
    steps=(
        Step(200, "join", ("n6",)),
        Step(700, "leave", ("n1",)),
        Step(900, "reweight", ("n2",), 2, 20),
    ),
)
# A node leaves and keeps running.
LEAVING = moving(reweight_ms=0, load_ms=1_500, steps=(Step(200, "leave", ("n5",)),))
# A node's machine is replaced: it returns empty, with the same name, at another address.
NEW_ADDRESS = _lost(Step(500, "rehouse", ("n1",)), Step(1_500, "reweight", ("n2",), 2, 3))
