"""Generates the ring, the settings, the network conditions and the faults of a scenario.

Each public function is a `Change`: it adds one feature (see `features`) to a scenario.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

from dynamo.core.base.config import Config
from dynamo.sim.failures import force
from dynamo.sim.failures.faults import HOUR_MS
from dynamo.sim.hardware.network import NetworkConditions
from dynamo.sim.runs.scenario import Change, Draw

SITES = ("eu", "us", "ap")
BROKEN = ("dead", "paused", "deaf", "mute", "flapping")  # ways in which a host may stay broken
LAGGING = (("copies lost", 0.3), ("repair lost", 0.7))  # forced, so that replicas often differ
SHORT_FAILBACK = ("short failback", 1.0)  # forced, so that a restarted node soon has batches

# Extreme but valid settings: tables of one entry, batches of one row, timeouts of 1 ms.
EXTREMES: dict[str, tuple[int, ...]] = {
    "pending_ops_max": (2, 8),
    "pending_bytes_max": (1, 64),
    "siblings_max": (1, 2),
    "hint_bytes_max": (1, 300),
    "hint_window_ms": (1, 500),
    "hint_batch": (1,),
    "hint_batch_bytes": (1,),
    "exchange_rows": (1,),
    "exchange_arcs": (1, 64),
    "exchange_ms": (60,),
    "replica_timeout_ms": (12, 300),  # above the round trip, or the ring could not respond
    "hedge_ms_max": (1, 200),
    "background_timeout_ms": (20,),
    "timeout_ms_max": (200,),
    "partitions": (1, 2, 256),
    "ids_max": (1, 8),
}


def option(**choices: tuple[Any, ...]) -> Change:
    """Set each of these fields of the scenario to one of its choices."""
    return lambda scenario, rng: replace(
        scenario, **{name: rng.choice(values) for name, values in choices.items()}
    )


def configured(scenario: Draw, **settings: Any) -> Draw:
    return replace(scenario, config=replace(scenario.config, **settings))


# --- the ring -------------------------------------------------------------------------------------


def replication_factor(scenario: Draw, rng: random.Random) -> Draw:
    return configured(scenario, n=rng.choice((1, 2, 2, 2, 4, 4, 5)))


def sites(scenario: Draw, rng: random.Random) -> Draw:
    """Replace the ring by two or three sites, each with its own clients."""
    n, names = min(scenario.config.n, 3), SITES[: rng.choice((2, 2, 2, 2, 3))]
    sizes = [max(n, 2) + (rng.random() < 0.3) for _ in names]
    return replace(
        configured(scenario, n=n, first_site=names[0], partitions=rng.choice((2, 4)), probe_ms=500),
        nodes=sum(sizes),
        sites=tuple(name for name, size in zip(names, sizes, strict=True) for _ in range(size)),
        site_delay_ms=rng.choice((5, 20, 40)),
    )


def quorums(scenario: Draw, rng: random.Random) -> Draw:
    """Set the ring's R and W to numbers."""
    n = scenario.copies
    r, w = rng.choice(((1, n), (n, 1), (1, 1), (min(2, n), min(2, n))))
    return configured(scenario, r=r, w=w)


def interval_durability(scenario: Draw, rng: random.Random) -> Draw:
    return replace(scenario, durability="interval", interval_ms=rng.choice((50, 300, 1_000)))


def short_deadlines(scenario: Draw, rng: random.Random) -> Draw:
    """Shorten the deadlines so that tombstones are purged within a second or two."""
    shortened = configured(
        scenario,
        timeout_ms_max=rng.choice((150, 300, 600)),
        background_timeout_ms=rng.choice((50, 150, 400)),
        exchange_ms=rng.choice((200, 500, 1_000)),
    )
    return replace(shortened, buries=True)


def shortest_deadlines(scenario: Draw, rng: random.Random) -> Draw:
    """Like `short_deadlines`, for purges that must fit between a removal and a return."""
    shortened = short_deadlines(scenario, rng)
    timeout_ms = rng.choice((150, 300))
    return configured(shortened, timeout_ms_max=timeout_ms, background_timeout_ms=timeout_ms // 2)


def quick_failure_detection(scenario: Draw, rng: random.Random) -> Draw:
    """Detect failures well within a network partition, so that availability is checked (I13)."""
    timeout_ms = rng.choice((20, 50))
    return configured(scenario, probe_ms=100, suspicion_ms=200, replica_timeout_ms=timeout_ms)


def extreme_settings(scenario: Draw, rng: random.Random) -> Draw:
    """Set one to three settings to extreme values. Many partitions would make the run slow."""
    config = extreme(rng, scenario.config)
    return replace(scenario, config=replace(config, partitions=min(config.partitions, 32)))


def slow_links(scenario: Draw, rng: random.Random) -> Draw:
    """Use a round trip that often exceeds the replica timeout."""
    return replace(scenario, weather=replace(scenario.weather, delay_ms=rng.randrange(10, 31)))


def read_ahead(scenario: Draw, rng: random.Random) -> Draw:
    """Make scans and background work read their pages ahead. Some pages end early."""
    chances = force.draw_chances(rng, force.OF_SLOW_PAGES, 1.0)[: rng.choice((1, 2))]
    return replace(scenario, forced=tuple((dict(scenario.forced) | dict(chances)).items()))


def deleted_spans(scenario: Draw, rng: random.Random) -> Draw:
    """Let the few tombstones of a simulated group form spans. Some runs have lower limits too."""
    chances = dict(force.draw_chances(rng, force.OF_SPANS, 0.4)) | {"short runs": 1.0}
    return replace(scenario, forced=tuple((dict(scenario.forced) | chances).items()))


def with_feasible_deadlines(scenario: Draw) -> Draw:
    """Raise deadlines that are too short for the slowest link, where no request could finish."""
    config = scenario.config
    host_ms = scenario.work_ms + scenario.sync_ms
    trip_ms = 2 * (scenario.weather.delay_ms + scenario.site_delay_ms + host_ms)
    return configured(
        scenario,
        timeout_ms_max=max(config.timeout_ms_max, 5 * trip_ms),
        background_timeout_ms=max(config.background_timeout_ms, 2 * trip_ms),
        probe_timeout_ms=max(config.probe_timeout_ms, trip_ms + 20),
    )


# --- faults ---------------------------------------------------------------------------------------


def faults(*kinds: str) -> Change:
    """Add one or two of these kinds of fault."""

    def change(scenario: Draw, rng: random.Random) -> Draw:
        possible = [x for x in kinds if x != "power" or scenario.durability == "interval"]
        return replace(scenario, kinds=(*scenario.kinds, *rng.choices(possible, k=2)))

    return change


def unreliable_network(scenario: Draw, rng: random.Random) -> Draw:
    conditions = scenario.weather
    while conditions.loss + conditions.double + conditions.straggle + conditions.replay == 0:
        conditions = network(rng)
    corrupt = rng.choice((0.0, 0.001, 0.01)) if scenario.encode else 0.0
    delay_ms = max(conditions.delay_ms, scenario.weather.delay_ms)
    return replace(scenario, weather=replace(conditions, delay_ms=delay_ms, corrupt=corrupt))


def wrong_clock(scenario: Draw, rng: random.Random) -> Draw:
    """Set one wall clock wrong, and restart nodes while only that clock can be read."""
    error_ms = rng.choice((-HOUR_MS, -HOUR_MS, -HOUR_MS, -5_000, 5_000, HOUR_MS))
    founders = scenario.names_in(scenario.config.first_site if scenario.sites else "")
    wrong = ((rng.choice(founders), error_ms),)
    return replace(scenario, wrong_clock=wrong, kinds=(*scenario.kinds, "restart", "restart"))


def clock_drift(scenario: Draw, rng: random.Random) -> Draw:
    return replace(scenario, drift=tuple(rng.randrange(-100, 101) for _ in scenario.names))


def forced_branches(scenario: Draw, rng: random.Random) -> Draw:
    points = force.POINTS | force.OF_TREES | (force.OF_PURGES if scenario.buries else {})
    forced = dict(force.draw_chances(rng, points)) | dict(rng.choice(((), LAGGING)))
    forced |= force.draw_chances(rng, force.OF_RESTARTS, 0.5)
    forced |= force.draw_chances(rng, force.OF_MOVES if scenario.steps else {})
    return replace(scenario, forced=tuple((forced | dict(scenario.forced)).items()))


def forced_batches(scenario: Draw, rng: random.Random) -> Draw:
    """Let batches form during the load too: soon after a restart, and usually from a single put."""
    chances = (SHORT_FAILBACK, ("batches of one", 1.0))[: rng.choice((1, 2, 2, 2))]
    return replace(scenario, forced=tuple((dict(scenario.forced) | dict(chances)).items()))


def lagging_replicas(scenario: Draw, rng: random.Random) -> Draw:
    """In half of the seeds, let writes miss replicas that are then repaired late."""
    lagging = configured(scenario, replica_timeout_ms=400, exchange_ms=1_500)
    return rng.choice((scenario, replace(lagging, forced=LAGGING)))


def broken_hosts(scenario: Draw, rng: random.Random) -> Draw:
    """End the load with a liveness phase."""
    hosts = broken(rng, scenario.names)
    return replace(scenario, broken=hosts, core_ms=500, load_ms=scenario.load_ms + 500)


def finite_disks(scenario: Draw, rng: random.Random) -> Draw:
    """Limit the size of the disks, and add outages. Some last through the liveness phase."""
    size = rng.choice((600_000, 900_000, 1_200_000))
    scenario = replace(scenario, disk_bytes=size, kinds=(*scenario.kinds, "outage"))
    if scenario.broken or rng.random() < 0.6:
        return scenario
    dead = ((rng.choice(scenario.names), "dead"),)
    return replace(scenario, broken=dead, core_ms=2_000, load_ms=scenario.load_ms + 1_000)


# --- shared with the profiles that are not presets ------------------------------------------------


def broken(rng: random.Random, names: list[str]) -> tuple[tuple[str, str], ...]:
    if len(names) < 3:
        return ()
    chosen = rng.sample(names, rng.randrange(1, len(names)))
    return tuple((name, rng.choice(BROKEN)) for name in chosen)


def extreme(rng: random.Random, config: Config) -> Config:
    """Set one to three settings to extreme values.

    D5 depends on `ids_max`. A put whose id was forgotten may get a second dot, and become a sibling
    of its replacement. The oracle counts that as a retry sibling, like a duplicate that reappears.
    """
    names = list(EXTREMES)
    chosen = rng.sample(names, rng.randrange(1, 4))
    changes: dict[str, Any] = {name: rng.choice(EXTREMES[name]) for name in chosen}
    return replace(config, **changes)


def network(rng: random.Random) -> NetworkConditions:
    if rng.random() < 0.2:
        return NetworkConditions()
    return NetworkConditions(
        delay_ms=rng.choice((0, 1, 1, 2)),
        jitter_ms=rng.choice((0, 1, 3, 10)),
        loss=rng.choice((0.0, 0.0, 0.01, 0.05, 0.15)),
        double=rng.choice((0.0, 0.0, 0.02, 0.1)),
        straggle=rng.choice((0.0, 0.0, 0.01, 0.05)),
        straggle_ms=rng.choice((50, 300, 2_000)),
        replay=rng.choice((0.0, 0.0, 0.0, 0.02, 0.1)),
        shape=rng.choice(("even", "even", "fixed", "tail")),
    )
