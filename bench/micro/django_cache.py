"""Latency of Django cache backends: `python -m bench.micro.django_cache`.

One thread gets and sets 1 KiB values. The backends alternate in rounds, so that background load
affects all of them. Redis needs `redis-server` and the `redis` package.
"""

from __future__ import annotations

import argparse
import json
import socket
import statistics
import sys
import time
from collections import defaultdict
from contextlib import ExitStack

import django
from django.conf import settings
from django.core.cache import caches
from django.core.management import call_command

import dynamo
from bench.peers.servers import Servers, absent, binary, ports, servers

KEYS = [f"page:{number}" for number in range(200)]  # below the database backend's MAX_ENTRIES
BUILT_IN = "django.core.cache.backends"
RINGS = {
    "dynamo, one node, in memory": (1, "memory"),
    "dynamo, three nodes, in memory": (3, "memory"),
    "dynamo, three nodes, fsync": (3, "fsync"),
}


def start_redis(group: Servers) -> str:
    (port,) = ports(1)

    def listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    options = "--bind", "127.0.0.1", "--port", str(port), "--save", ""
    group.launch("redis", [binary("redis-server"), *options])
    group.await_true("Redis", listening)
    return f"redis://127.0.0.1:{port}"


def configure(stack: ExitStack) -> list[str]:
    """Start the servers, and return the names of their caches."""
    group, backends = stack.enter_context(servers("cache")), {}
    for name, (nodes, durability) in RINGS.items():
        ring = stack.enter_context(dynamo.local(nodes=nodes, durability=durability, auth=False))
        backends[name] = "dynamo.integrations.django.cache.DynamoCache", f"{ring.url}?timeout=10s"
    if missing := absent([("redis-server", "apt install redis-server")], [("redis", "redis")]):
        print(f"Skipping Redis, {missing}", file=sys.stderr)
    else:
        backends["Redis, one node, in memory"] = f"{BUILT_IN}.redis.RedisCache", start_redis(group)
    backends["database, SQLite file"] = f"{BUILT_IN}.db.DatabaseCache", "cache"
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": group.folder / "cache.sqlite3"}
    settings.configure(
        DATABASES={"default": database},
        CACHES={name: {"BACKEND": path, "LOCATION": at} for name, (path, at) in backends.items()},
    )
    django.setup()
    call_command("createcachetable")
    return list(backends)


def measure(name: str, value: str) -> tuple[list[float], list[float]]:
    """Set and then get every key. Returns the seconds of each get, and of each set."""
    cache, gets, sets = caches[name], [], []
    for key in KEYS:
        start = time.perf_counter()
        cache.set(key, value)
        sets.append(time.perf_counter() - start)
    for key in KEYS:
        start = time.perf_counter()
        cached = cache.get(key)
        gets.append(time.perf_counter() - start)
        if cached != value:
            raise SystemExit(f"{name} returned a wrong value for {key}")
    return gets, sets


def percentiles(seconds: list[float]) -> dict[str, float]:
    cuts = statistics.quantiles(seconds, n=100)
    return {f"p{percent}_ms": cuts[percent - 1] * 1000 for percent in (50, 99)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=10, help="rounds of 200 sets and 200 gets")
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    options = parser.parse_args()
    if (rounds := options.rounds) < 1:
        parser.error("--rounds must be at least 1")
    samples: dict[tuple[str, str], list[float]] = defaultdict(list)
    with ExitStack() as stack:
        names = configure(stack)
        for name in names:
            measure(name, "warm-up")
        for number in range(1, rounds + 1):
            print(f"Round {number} of {rounds}", file=sys.stderr)
            for name in names:
                gets, sets = measure(name, f"{number:01024}")
                samples[name, "get"] += gets
                samples[name, "set"] += sets
    result = {
        name: {call: percentiles(samples[name, call]) for call in ("get", "set")} for name in names
    }
    if options.json:
        print(json.dumps(result))
        return
    print("| backend | get p50 | get p99 | set p50 | set p99 |\n|---|--:|--:|--:|--:|")
    for name, calls in result.items():
        cells = [f"{ms:.2f} ms" for call in calls.values() for ms in call.values()]
        print(f"| {name} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
