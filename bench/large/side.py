"""One run of `large`, in a network namespace of its own and with one checkout's dynamo.

It is started as a script with the configuration as its argument, and prints its result as JSON.
"""

from __future__ import annotations

import json
import random
import runpy
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event
from typing import Any

import dynamo

CALL_GAP_S = 0.05
QUIET_BYTES, QUIET_S = 100_000, 0.5  # probes and small calls send less in this time


def small_calls(kv: dynamo.Client, stop: Event) -> tuple[list[float], int]:
    """Increment, put and get in turn. Return the time of each call, and how many failed."""
    calls = (kv.counter("visits").increment, lambda: kv.put("small", 1), lambda: kv.get("small"))
    times, failed = [], 0
    while not stop.wait(CALL_GAP_S):
        began = time.monotonic()
        try:
            calls[len(times) % len(calls)]()
        except dynamo.DynamoError:
            failed += 1
        times.append(time.monotonic() - began)
    return times, failed


def large_puts(kv: dynamo.Client, values: list[bytes], gap_s: float) -> dict[int, float]:
    """Start a put every `gap_s`, and return the time of each that succeeded."""
    times = {}
    for number, value in enumerate(values):
        began = time.monotonic()
        try:
            kv.put(f"large{number}", value)
            times[number] = time.monotonic() - began
        except dynamo.DynamoError:
            pass
        time.sleep(max(0, began + gap_s - time.monotonic()))
    return times


def measure(config: dict[str, Any]) -> dict[str, Any]:
    from bench.common.deployed import deployed
    from bench.large.network import switch

    rng, stop = random.Random(1), Event()
    values = [rng.randbytes(config["value_bytes"]) for _ in range(config["puts"])]
    with switch() as network:
        hosts = [network.add_host(config["mbit"]) for _ in range(config["nodes"])]
        with (
            deployed(config["nodes"], "fsync", config["secure"], hosts) as ring,
            dynamo.connect(ring.url, key=ring.key) as small,
            dynamo.connect(ring.url, key=ring.key, timeout=config["timeout_s"]) as large,
            ThreadPoolExecutor(1) as pool,
        ):
            for kv in (small, large):
                kv.put("small", 1, timeout=10)
            before, calls = network.sent_bytes(), pool.submit(small_calls, small, stop)
            try:
                puts = large_puts(large, values, config["gap_s"])
                sent = settled(network) - before
            finally:
                stop.set()
            times, failed = calls.result()
            stored = {x: large.get(f"large{x}", r="all", timeout=10) for x in puts}
    return {
        "module": dynamo.__file__,
        "copies": sent / config["value_bytes"] / len(values),
        "put_s": list(puts.values()),
        "failed_puts": len(values) - len(puts),
        "call_s": times,
        "failed_calls": failed,
        "wrong": sum(value != values[number] for number, value in stored.items()),
    }


def settled(network: Any) -> int:
    """Return the bytes sent once the links carry no more large values."""
    before, sent = -QUIET_BYTES, network.sent_bytes()
    while sent - before >= QUIET_BYTES:
        time.sleep(QUIET_S)
        before, sent = sent, network.sent_bytes()
    return sent


if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "compare" / "side.py"))["use_this_harness"]()
    print(json.dumps(measure(json.loads(sys.argv[1]))))
