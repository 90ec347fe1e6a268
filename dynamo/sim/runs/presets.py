"""Profiles that concentrate the swarm generator on a few features (see `features`).

conditions  conditional writes and `delete_all`, with crashes and network faults
groups      range reads and watches of ordered groups, under all faults and ring changes
expiry      keys expire, are purged and are rewritten, with `via=` and `delete_all`
space       finite disks fill with values that expire or are deleted, during outages and moves
clones      copies of disks are started while the original nodes are up or down
available   clients with `always_available`, in network partitions and during ring changes
hot         concurrent writes to a few keys
large       values that are sent in chunks, with thin links, slow nodes and ring changes
replicas    operators change the replication factor and the members
scatter     operators limit the scatter width of a larger ring, and change its members
sites       two or more sites that are cut off, added, resized, retired, wiped and destroyed
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from dynamo.sim.hardware.network import NetworkConditions
from dynamo.sim.runs.environment import lagging_replicas, option, quick_failure_detection
from dynamo.sim.runs.features import ACTIONS, CALL_OPTIONS, FAULTS, FEATURES, OPERATIONS, RING
from dynamo.sim.runs.scenario import Change, Draw
from dynamo.sim.runs.swarm import NODES, choose, generate
from dynamo.sim.runs.workloads import dedicated_clients

OFTEN = 0.7


@dataclass(frozen=True, slots=True)
class Preset:
    """Features that are `always` on, `often` on, or `sometimes` on as in swarm seeds.

    All others are off. `nodes` lists the possible sizes of the initial ring, and `changes` add to
    every scenario, usually more load.
    """

    name: str
    always: Iterable[str]
    often: Iterable[str] = ()
    sometimes: Iterable[str] = ()
    nodes: tuple[int, ...] = NODES
    changes: tuple[Change, ...] = ()

    def __call__(self, seed: int) -> Draw:
        """Return the scenario of a seed."""
        chances = {name: FEATURES[name].chance for name in self.sometimes}
        chances |= dict.fromkeys(self.often, OFTEN) | dict.fromkeys(self.always, 1.0)
        return generate(seed, choose(seed, chances), self.name, self.nodes, self.changes)


_LOSSLESS_FAULTS = ("crashes", "pauses", "network partitions", "unreliable network")
_CLOCK_FAULTS = ("wrong clock", "unsynchronised clocks", "clock jumps")
_MEMBERSHIP = ("join", "leave", "lost node", "replace", "reweight", "abort", "zones")
_CLIENTS = (*ACTIONS, *CALL_OPTIONS)

conditions = Preset("conditions", ("conditions", "delete_all"), _LOSSLESS_FAULTS, ("sloppy off",))
groups = Preset(
    "groups",
    ("groups", "watches", "strict quorums"),
    ("deleted spans",),
    ("scans", "purges", "per-call ttl", *_MEMBERSHIP, *FAULTS),
    changes=(dedicated_clients(25, lanes=2, row=2, range=1), lagging_replicas),
)
expiry = Preset(
    "expiry",
    ("ttl", "touch", "default ttl", "purges", "last write wins"),
    ("chosen nodes", "per-call levels", "forced branches"),
    (*_LOSSLESS_FAULTS, "wrong clock", "per-call ttl", "scans"),
)
space = Preset(
    "space",
    ("finite disks",),
    (),
    (*RING, *_CLIENTS, *_MEMBERSHIP, *_LOSSLESS_FAULTS, "site partitions", *_CLOCK_FAULTS),
)
clones = Preset("clones", ("clones",), (), (*_CLIENTS, *_LOSSLESS_FAULTS))
available = Preset(
    "available",
    ("always_available",),
    (
        "network partitions",
        "isolated clients",
        "modify",
        "conditions",
        "last write wins",
        "edits",
        "hot keys",
    ),
    (*_CLIENTS, *_LOSSLESS_FAULTS, "disk loss", "join", "leave"),
    changes=(
        dedicated_clients(400, amend=1),
        quick_failure_detection,
        option(every_ms=(2_500,)),
    ),
)
hot = Preset(
    "hot",
    ("hot keys", "plain puts", "edits"),
    ("modify", "conditions", "always_available"),
    ("per-call options", "chosen nodes", *_LOSSLESS_FAULTS),
    changes=(
        *[dedicated_clients(200, lanes=2, auto=3, amend=1, session=1)] * 4,
        option(load_ms=(2_000,), weather=(NetworkConditions(), NetworkConditions(jitter_ms=15))),
    ),
)
large = Preset(
    "large",
    ("chunked values", "busy nodes", "plain puts"),
    ("thin links", "slow nodes", "chosen nodes"),
    (*_CLIENTS, *_MEMBERSHIP, *_LOSSLESS_FAULTS, "sites", "disk loss"),
)
replicas = Preset(
    "replicas",
    ("replicas",),
    ("replication factor", "strict quorums"),
    (*_CLIENTS, *_MEMBERSHIP, *_LOSSLESS_FAULTS, "quorums", "disk loss", "forced branches"),
)
scatter = Preset(
    "scatter",
    ("scatter width",),
    ("join", "leave", "strict quorums"),
    (*_CLIENTS, *_MEMBERSHIP, *_LOSSLESS_FAULTS, "replicas"),
    nodes=(6, 7, 8),
)
sites = Preset(
    "sites",
    ("sites",),
    ("site partitions", "per-call sites", "strict quorums"),
    (*_CLIENTS, *OPERATIONS, *_LOSSLESS_FAULTS, "disk loss", "forced branches"),
)
