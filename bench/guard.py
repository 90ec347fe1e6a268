"""`python -m bench.guard`: the performance regression check of `.ci/run`.

It checks ratios of thread CPU time, so a slow or busy machine affects both sides. Each limit is
about twice the measured ratio, and a check fails only after three attempts. A component may cost
three times its baseline, because a busy machine alone has caused a factor of 1.9.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from time import thread_time
from typing import NamedTuple

from bench.micro import components as micro
from bench.micro.components import BATCH, InProcessRing, timed
from dynamo.core.cluster import ring
from dynamo.core.values import dvv

SECONDS = 0.3
ATTEMPTS = 3
COMPONENT_SECONDS = 0.05
COMPONENT_LIMIT = 3.0


class Ratio(NamedTuple):
    name: str
    limit: float
    measure: Callable[[], float]


def _best_us(call: Callable[[], object], per_call: int = 1) -> float:
    return timed(call, per_call, SECONDS, thread_time)["best_us"]


def reference_us() -> float:
    """A yardstick for this machine: one key hashed, one clock encoded and decoded."""
    clock: dvv.Clock = [(b"a" * dvv.ACTOR_BYTES, 1, [(b"i" * 16, 0, 1, 0, b"v" * 100)])]

    def work() -> None:
        ring.storage_key(b"\x07defaultuser:1", 256)
        dvv.decode(dvv.encode(clock))

    return _best_us(work)


def batching() -> float:
    """A put in a batch must cost less than a single put."""
    alone, many = InProcessRing(), InProcessRing()
    return _best_us(lambda: many.put(BATCH, same=False), BATCH) / _best_us(
        lambda: alone.put(1, same=False)
    )


def put_cost() -> float:
    trio = InProcessRing()
    return _best_us(lambda: trio.put(BATCH, same=False), BATCH) / reference_us()


def get_cost() -> float:
    trio = InProcessRing()
    trio.put(BATCH, same=True)
    return _best_us(lambda: trio.get(BATCH), BATCH) / reference_us()


def growth() -> float:
    """A get must cost the same with 30,000 keys in the ring as with 64."""
    small, large = InProcessRing(), InProcessRing()
    small.put(BATCH, same=True)
    for _ in range(30_000 // BATCH):
        large.put(BATCH, same=False)
    return _best_us(lambda: large.get(BATCH), BATCH) / _best_us(lambda: small.get(BATCH), BATCH)


RATIOS = (
    Ratio("put among 64 / put alone", 0.8, batching),
    Ratio("put on three nodes / yardstick", 65, put_cost),
    Ratio("get on three nodes / yardstick", 30, get_cost),
    Ratio("get with 30,000 keys / with 64", 1.6, growth),
)


def component_ratios() -> list[Ratio]:
    """Compare each component with its baseline, relative to the yardstick."""
    before = micro.baseline()
    return [
        Ratio(f"{name} / baseline", COMPONENT_LIMIT, _against(before[name], call, per_call))
        for name, per_call, call in micro.all_cases()
        if name in before
    ]


def _against(before: float, call: Callable[[], object], per_call: int) -> Callable[[], float]:
    def measure() -> float:
        unit = micro.reference_us(COMPONENT_SECONDS, thread_time)
        return timed(call, per_call, COMPONENT_SECONDS, thread_time)["best_us"] / unit / before

    return measure


def verdict(ratio: Ratio) -> tuple[float, bool]:
    """Return the lowest of up to three measurements, and whether it exceeds the limit."""
    least = float("inf")
    for _ in range(ATTEMPTS):
        least = min(least, ratio.measure())
        if least <= ratio.limit:
            break
    return least, least > ratio.limit


def main() -> int:
    failed = False
    for ratio in (*RATIOS, *component_ratios()):
        lowest, over = verdict(ratio)
        failed |= over
        print(f"{ratio.name:54} {lowest:7.2f}  limit {ratio.limit:g}{'  OVER' if over else ''}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
