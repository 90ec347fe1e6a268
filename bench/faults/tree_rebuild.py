"""The throughput that a ring loses while it rebuilds its Merkle trees, as after a power failure.

The rebuild alternates every second or two between its normal and its minimum rate. Separate runs
would be less reliable, because a shared machine's speed drifts over tens of seconds.
"""

from __future__ import annotations

import asyncio

from bench.common.bulk import await_trees, is_rebuilding
from bench.common.monitor import QUERY_TIMEOUT_S, addresses_of
from bench.faults.traffic import Traffic
from dynamo.admin.transport import AdminTransport
from dynamo.core.admin.repair import RATE_MIN
from dynamo.core.base.config import Config
from dynamo.embedded.ring import LocalRing

ROUNDS, SETTLE_S, SAMPLE_S = 10, 0.2, 1.0
RATES = {"growing": Config().exchange_bytes_per_s, "crawling": RATE_MIN}  # by result field


async def measure(ring: LocalRing, traffic: Traffic) -> dict[str, int]:
    """Return ops/s at both rates, or nothing if the rebuild finishes too soon to measure."""
    await traffic.capacity(SAMPLE_S)
    done = dict.fromkeys(RATES, 0.0)
    for _ in range(ROUNDS):
        for name in (*reversed(RATES), *RATES):
            await asyncio.to_thread(_set_rate, ring, RATES[name])
            await traffic.capacity(SETTLE_S)
            done[name] += await traffic.capacity(SAMPLE_S) / (2 * ROUNDS)
        if not is_rebuilding(ring):
            done.clear()
            break
    await asyncio.to_thread(_set_rate, ring, RATES["growing"])
    await asyncio.to_thread(await_trees, ring)
    return {name: round(rate) for name, rate in done.items()}


def _set_rate(ring: LocalRing, rate: int) -> None:
    for name, address in addresses_of(ring).items():
        done = AdminTransport().change(
            address, "repair", {"do": "rate", "bytes_per_s": rate}, QUERY_TIMEOUT_S
        )
        if done is None or not done[0]:
            raise TimeoutError(f"could not set the repair rate of {name}")
