"""The read cache of `dynamo.local` against diskcache: `python -m bench.micro.local_cache`.

One thread repeatedly gets 300 keys with a TTL. The two stores alternate, and each pair gives one
ratio of median latencies. The exit code is 1 if the median ratio for the client misses the target.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from statistics import median
from typing import Any

import dynamo
from bench.compare import stats
from bench.peers.servers import absent

KEYS = [f"key{number}" for number in range(300)]
PASSES = 10  # over all keys, per sample
TTL_S = 3_600
TARGET = 1.2
CLIENT = "`ring.client(cache=True)`"

Get = Callable[[str], Any]


def open_stores(stack: ExitStack, value: bytes) -> dict[str, tuple[Get, Get]]:
    """Fill the stores, and return the `get` of diskcache and of dynamo for each interface."""
    import diskcache
    from django.conf import settings

    from dynamo.integrations.django.cache import DynamoCache

    settings.configure()
    folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-cache-"))
    ring = stack.enter_context(dynamo.local(nodes=1, path=f"{folder}/ring", auth=False))
    kv = stack.enter_context(ring.client(cache=True, timeout=10))
    plain = stack.enter_context(diskcache.Cache(f"{folder}/plain"))
    theirs = stack.enter_context(closing(diskcache.DjangoCache(f"{folder}/django", {})))
    ours = DynamoCache(ring.path, {})
    for key in KEYS:
        kv.put(key, value, ttl=TTL_S)
        for cache in (plain, theirs, ours):
            cache.set(key, value, TTL_S)
    return {CLIENT: (plain.get, kv.get), "Django cache backend": (theirs.get, ours.get)}


def measure(get: Get, value: bytes) -> float:
    """Return the median latency of a get in microseconds."""
    latencies, clock = [], time.perf_counter
    for key in KEYS * PASSES:
        began = clock()
        result = get(key)
        latencies.append(clock() - began)
        if result != value:
            raise SystemExit(f"wrong value for {key}")
    return median(latencies) * 1e6


def compare(gets: tuple[Get, Get], value: bytes, pairs: int) -> list[list[float]]:
    """Return the samples of both stores, which take turns to go first."""
    samples: list[list[float]] = [[], []]
    for get in gets:
        measure(get, value)  # fills the caches
    for pair in range(pairs):
        for side in (pair % 2, 1 - pair % 2):
            samples[side].append(measure(gets[side], value))
    return samples


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=20, help="alternating pairs of samples")
    parser.add_argument("--size", type=int, default=100, help="bytes per value")
    options = parser.parse_args()
    if options.pairs < 1 or options.size < 0:
        parser.error("--pairs must be at least 1, and --size at least 0")
    if missing := absent([], [("diskcache", "diskcache"), ("django", "django")]):
        parser.error(missing)
    value, ratios = os.urandom(options.size), {}
    print("| repeated get | diskcache | dynamo | ratio (range) |\n|---|--:|--:|--:|")
    with ExitStack() as stack:
        for name, gets in open_stores(stack, value).items():
            theirs, ours = compare(gets, value, options.pairs)
            test = stats.paired(theirs, ours)
            ratios[name] = test["ratio"]
            times = f"{median(theirs):.1f} µs | {median(ours):.1f} µs"
            print(f"| {name} | {times} | {stats.ratio_and_range(test)} |")
    return int(ratios[CLIENT] > TARGET)


if __name__ == "__main__":
    sys.exit(main())
