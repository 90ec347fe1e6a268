"""Generates a scenario by turning each feature on or off at random (swarm testing).

Every feature has its own generator, derived from the seed and its name. Adding a feature therefore
changes only the seeds in which it is on, and leaves their other choices as they were.

Source: Groce and others, "Swarm Testing" (ISSTA 2012).
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import replace

from dynamo.core.base.config import Config
from dynamo.sim.hardware.network import NetworkConditions
from dynamo.sim.runs import workloads
from dynamo.sim.runs.environment import with_feasible_deadlines
from dynamo.sim.runs.features import FAULTS, FEATURES, ILLEGAL, OPERATIONS, RING
from dynamo.sim.runs.scenario import Change, Draw

LOAD_MS = 4_000
SYNCHRONISED_MS = 10  # the error of a wall clock, unless a feature changes it
NODES = (3, 4, 4, 5, 5, 6)
# Each seed scales the chances of these groups by one of the factors. Some checks need a stable or a
# healthy ring, and purges need a quiet one, which so many choices would otherwise rarely produce.
DENSITIES = {
    "operations": (OPERATIONS, (0.0, 0.0, 0.4, 0.4, 0.4, 1.2, 1.2, 1.2)),
    "faults": (FAULTS, (0.0, 0.3, 0.3, 1.2, 1.2, 1.2)),
}


def choose(seed: int, chances: Mapping[str, float] | None = None) -> tuple[str, ...]:
    """Return the features of a seed. With `chances`, only those listed there can be on."""

    def roll(name: str) -> float:
        return random.Random(f"{seed}/has/{name}").random()

    if chances is None:
        chances = {name: feature.chance for name, feature in FEATURES.items()}
        for group, (names, factors) in DENSITIES.items():
            factor = factors[int(roll(group) * len(factors))]
            chances |= {name: FEATURES[name].chance * factor for name in names}
    chosen: list[str] = []
    for name, feature in FEATURES.items():
        if roll(name) < chances.get(name, 0) and feature.needs in ("", *chosen):
            chosen.append(name)
    for first, second in ILLEGAL:
        if first in chosen and second in chosen:
            chosen.remove(second)
    return tuple(chosen)


def generate(
    seed: int,
    features: tuple[str, ...],
    profile: str,
    nodes: tuple[int, ...] = NODES,
    changes: Sequence[Change] = (),
) -> Draw:
    """Return the scenario of a seed with these features, and one of these numbers of nodes.

    `changes` apply to the ring and its first clients, before the remaining features.
    """
    scenario = _plain(seed, random.Random(f"{seed}/ring"), nodes)
    scenario = _apply(scenario, [name for name in features if name in RING])
    scenario = workloads.clients(scenario, random.Random(f"{seed}/clients"))
    rng = random.Random(f"{seed}/changes")
    for change in changes:
        scenario = change(scenario, rng)
    scenario = _apply(scenario, [name for name in features if name not in RING])
    scenario = with_feasible_deadlines(scenario)
    # Each class of fault keeps its own rate, up to a limit.
    every_ms = max(200, 2 * scenario.every_ms // max(2, len(scenario.kinds)))
    return replace(scenario, every_ms=every_ms, features=features, profile=profile)


def _apply(scenario: Draw, names: list[str]) -> Draw:
    for name in names:
        rng = random.Random(f"{scenario.seed}/feature/{name}")
        for change in FEATURES[name].changes:
            scenario = change(scenario, rng)
    return scenario


def _plain(seed: int, rng: random.Random, nodes: tuple[int, ...]) -> Draw:
    """Return a healthy ring without clients, whose timeouts suit a run of a few seconds."""
    config = Config(
        partitions=rng.choice((2, 4, 4, 8)),
        timeout_ms_max=1_000,
        replica_timeout_ms=rng.choice((20, 50, 150)),
        hedge_ms_max=rng.choice((10, 30)),
        background_timeout_ms=rng.choice((100, 400)),
        probe_ms=rng.choice((200, 500)),
        probe_timeout_ms=100,
        suspicion_ms=rng.choice((200, 400)),
        gossip_ms=rng.choice((200, 500)),
        hint_batch=rng.choice((2, 64)),
        exchange_ms=rng.choice((500, 1_500)),
        exchange_rows=rng.choice((8, 256)),
        transfer_arcs=rng.choice((1, 4, 8)),
    )
    return Draw(
        seed=seed,
        nodes=rng.choice(nodes),
        config=config,
        weather=NetworkConditions(),
        kinds=(),
        every_ms=rng.choice((500, 1_000, 1_500)),
        longest_ms=rng.choice((300, 1_500, 4_000)),
        load_ms=LOAD_MS,
        habits=(),
        encode=False,
        split=False,
        notice_lost=rng.random() < 0.7,
        work_ms=rng.choice((0, 2, 4, 6)),
        singly=False,
        wall_spread_ms=SYNCHRONISED_MS,
    )
