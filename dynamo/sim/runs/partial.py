"""Profiles with one partial failure, in which speed is checked too (see `checkers.performance`).

bad-node   one node of three or five is slow, loses messages, stalls or has one-way links
thin-link  a site returns over a link with little bandwidth, and receives a backlog of hints
busy-link  the same, while a steady load of puts uses up to 85% of the link
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

from dynamo.core.base.config import Config
from dynamo.sim.clients.client_profiles import ClientProfile
from dynamo.sim.failures.faults import Fault
from dynamo.sim.hardware.network import NetworkConditions
from dynamo.sim.runs.scenario import Draw
from dynamo.sim.runs.swarm import generate

HEALTHY_MS, FAULT_MS = 2_000, 9_000
# Each kind of fault, with the choices for its `Fault.amount_ms`.
BAD_NODES = {
    "slow": (20, 100, 400),
    "slow-disk": (30, 300),
    "slow-cpu": (5, 20),
    "lossy": (20,),
    "stall": (3_000,),
    "deaf": (0,),
    "mute": (0,),
}
BUSY_SHARES = (0.65, 0.82)  # of the link, on average
BUSY_TIMEOUTS_MS = (1_000, 250)  # of the clients
BUSY_PACE_MS, BUSY_PARTITION_MS = 60, 4_000
LARGE_VALUE_BYTES = 64 * (16 + 256 + 1_024) // 3  # on average; see `basic_calls`


def _with_server_timeouts(seed: int, profile: str, **settings: Any) -> Draw:
    config = Config(partitions=8, timeout_ms_max=1_000, background_timeout_ms=4_000)
    return replace(
        generate(seed, (), profile),
        config=replace(config, **settings),
        weather=NetworkConditions(jitter_ms=3),
        work_ms=0,
    )


def bad_node(seed: int) -> Draw:
    """The seed selects the kind of fault in turn. It affects n1, which is a primary."""
    rng = random.Random(f"{seed}/bad-node")
    kind, nodes = list(BAD_NODES)[seed % len(BAD_NODES)], rng.choice((3, 5))
    groups = ("n1",), tuple(f"n{number}" for number in range(2, nodes + 1))
    weights = {"read": 3, "modify": 2, "cold": 2, "count": 1, "increment": 1, "session": 1}
    client = ClientProfile(weights, keys=16, think_ms=40, timeout_ms=1_000)
    return replace(
        _with_server_timeouts(seed, "bad-node"),
        nodes=nodes,
        habits=(client,) * 3,
        load_ms=HEALTHY_MS + FAULT_MS + 100,
        faults=(
            Fault(HEALTHY_MS, kind, "n1", FAULT_MS, groups, False, rng.choice(BAD_NODES[kind])),
        ),
        checks_latency=True,
    )


def thin_link(seed: int) -> Draw:
    """Even seeds have a slow link, and odd ones a fast link with a long round trip."""
    rng = random.Random(f"{seed}/thin-link")
    is_slow, size = seed % 2 == 0, rng.choice((2, 3))
    kbits, delay_ms = (4_000, rng.choice((1, 20))) if is_slow else (100_000, 100)
    client = ClientProfile({"cold": 1}, think_ms=0, lanes=4, large=1.0, acts=60, site="eu")
    return replace(
        _with_server_timeouts(
            seed, "thin-link", n=2, first_site="eu", probe_ms=500, suspicion_ms=1_500
        ),
        nodes=2 * size if is_slow else 4,
        sites=("eu", "us") * (size if is_slow else 2),
        site_delay_ms=delay_ms,
        habits=(client,) if is_slow else (replace(client, acts=1_300, lanes=8, large=0.05),),
        load_ms=16_000 if is_slow else 9_000,
        faults=(Fault(0, "thin", "n1", 30_000, amount_ms=kbits), Fault(0, "site", "n1", 3_500)),
        checks_drain=True,
    )


def busy_link(seed: int) -> Draw:
    """The seed selects the share of the link and the clients' timeout in turn."""
    rng = random.Random(f"{seed}/busy-link")
    share, timeout_ms = BUSY_SHARES[seed % 2], BUSY_TIMEOUTS_MS[seed // 2 % 2]
    size, n = rng.choice((3, 6)), 3
    kbits = int(n * LARGE_VALUE_BYTES * 8 / BUSY_PACE_MS / share)
    client = ClientProfile(
        {"cold": 1}, pace_ms=BUSY_PACE_MS, lanes=32, large=1.0, timeout_ms=timeout_ms, site="eu"
    )
    # Long enough for the checker to notice a backlog that does not drain.
    load_ms = int(3 * BUSY_PARTITION_MS / (1 - share))
    settings = {"timeout_ms_max": 10_000, "background_timeout_ms": 10_000, "partitions": 16}
    return replace(
        _with_server_timeouts(seed, "busy-link", n=n, first_site="eu", **settings),
        nodes=2 * size,
        sites=("eu", "us") * size,
        site_delay_ms=rng.choice((5, 20, 100)),
        habits=(client,),
        load_ms=load_ms,
        faults=(
            Fault(0, "thin", "n1", load_ms, amount_ms=kbits),
            Fault(0, "site", "n1", BUSY_PARTITION_MS),
        ),
        checks_drain=True,
    )
