"""Throughput and CPU time of updates that nodes apply: `python -m bench.updates`.

`--against CHECKOUT` alternates with the package in another checkout, and shows both medians.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from django.conf import settings

import dynamo
from bench.common.machine import descendants
from bench.features.rows import cpu_ms

ROOT = Path(__file__).parents[1]
KEYS = 256
Results = dict[str, tuple[float, float]]  # calls per second, and CPU microseconds per call


def _total_cpu_ms() -> float:
    """Return the CPU time of this process and of its nodes."""
    return sum(map(cpu_ms, [os.getpid(), *descendants(os.getpid())]))


def timed(run: Callable[[float], int], seconds: float) -> tuple[float, float]:
    """Warm up, and then time a function that makes calls until a deadline and counts them."""
    run(time.monotonic() + seconds / 5)
    began_ms, began = _total_cpu_ms(), time.monotonic()
    calls = run(began + seconds)
    return calls / (time.monotonic() - began), (_total_cpu_ms() - began_ms) * 1000 / calls


def repeat(call: Callable[[int], Any], until: float) -> int:
    calls = 0
    while time.monotonic() < until:
        call(calls)
        calls += 1
    return calls


async def increment_counters(ring: Any, in_flight: int, keys: int, until: float) -> int:
    async def worker(first: int) -> int:
        calls = 0
        while time.monotonic() < until:
            await kv.counter(f"hits:{(first + calls * in_flight) % keys}").increment()
            calls += 1
        return calls

    async with ring.async_client() as kv:
        return sum(await asyncio.gather(*map(worker, range(in_flight))))


def measure(seconds: float) -> Results:
    """Time each kind of update on three nodes with default settings."""
    with dynamo.local(nodes=3) as ring, ring.client() as kv:
        settings.configure(SECRET_KEY="bench", DYNAMO_URL=ring.url)
        from dynamo.integrations.django.cache import DynamoCache
        from dynamo.integrations.django.sessions import SessionStore

        cache, session = DynamoCache(kv, {}), SessionStore()
        cache.set_many({f"calls:{number}": 0 for number in range(KEYS)})

        def save(number: int) -> None:
            session["page"] = number
            session.save()

        def counters(in_flight: int, keys: int) -> Callable[[float], int]:
            return lambda until: asyncio.run(increment_counters(ring, in_flight, keys, until))

        runs = {
            "counters, 1 in flight": counters(1, KEYS),
            "counters, 32 in flight": counters(32, KEYS),
            "one counter, 32 in flight": counters(32, 1),
            "cache increments": partial(repeat, lambda n: cache.incr(f"calls:{n % KEYS}")),
            "one cache entry": partial(repeat, lambda n: cache.incr("calls:0")),
            "session saves": partial(repeat, save),
        }
        return {name: timed(run, seconds) for name, run in runs.items()}


def measure_in(checkout: Path, seconds: float) -> Results:
    command = [sys.executable, __file__, "--json", f"--seconds={seconds}"]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(checkout), str(ROOT)])}
    results: Results = json.loads(subprocess.check_output(command, env=environment))
    return results


def cell(rounds: list[list[Results]], name: str, column: int) -> str:
    """Format the median of each checkout, and the median ratio of a round."""
    pairs = [[results[name][column] for results in each] for each in rounds]
    ours, *other = (statistics.median(values) for values in zip(*pairs, strict=True))
    if not other:
        return f"{ours:,.0f}"
    return f"{other[0]:,.0f} -> {ours:,.0f} ({statistics.median(a / b for a, b in pairs):.2f}x)"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=2, help="per measurement")
    parser.add_argument("--rounds", type=int, default=5, help="measurements per median")
    parser.add_argument("--against", metavar="CHECKOUT", type=Path, help="another checkout")
    parser.add_argument("--json", action="store_true", help="print one round")
    args = parser.parse_args()
    if min(args.seconds, args.rounds) <= 0:
        parser.error("--seconds and --rounds must be positive")
    if args.json:
        print(json.dumps(measure(args.seconds)))
        return
    checkouts = [ROOT, *([args.against.resolve()] if args.against else [])]
    rounds = []
    for number in range(args.rounds):
        print(f"round {number + 1} of {args.rounds}", file=sys.stderr)
        rounds.append([measure_in(checkout, args.seconds) for checkout in checkouts])
    print(f"{'update':28}{'calls per second':>28}{'CPU time per call, µs':>28}")
    for name in rounds[0][0]:
        print(f"{name:28}{cell(rounds, name, 0):>28}{cell(rounds, name, 1):>28}")


if __name__ == "__main__":
    main()
