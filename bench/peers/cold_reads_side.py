"""One store of `cold-reads`, in a process that may import dynamo from another checkout.

It prints a line when the store is ready, and measures once for each line of its input.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import multiprocessing
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from statistics import median
from typing import Any

import dynamo

HOT = -1  # the number of the key that stays cached
TIMEOUT_S, PROBE_PAUSE_S, ALONE_S, WARM_UP_S = 10.0, 0.01, 0.3, 0.3
Json = dict[str, Any]
Read = Callable[[str], Awaitable[list[bytes]]]
Write = Callable[[str, bytes], Awaitable[Any]]


def value_of(number: int, size: int) -> bytes:
    return random.Random(number).randbytes(size)


@asynccontextmanager
async def _connection(target: Any) -> AsyncIterator[tuple[Read, Write]]:
    """Connect to a ring by its URL, or to another store by the specification of its driver."""
    if isinstance(target, dict):
        from dynamo.bench.engine.drivers import connected

        async with connected(target) as driver:
            yield driver.read, driver.update
        return
    async with dynamo.connect_async(target, timeout=TIMEOUT_S) as kv:

        async def read(key: str) -> list[bytes]:
            return [await kv.get(key)]

        yield read, kv.put


async def _load(target: Any, given: Json) -> None:
    numbers = iter(range(HOT, given["keys"]))

    async def work(write: Write) -> None:
        for number in numbers:
            await write(f"k{number}", value_of(number, given["size"]))

    async with _connection(target) as (_, write):
        await asyncio.gather(*(work(write) for _ in range(64)))


def probe(target: Any, size: int, seconds: float) -> float:
    """Return the median ms of a cached get. In the load's process, it would also queue there."""

    async def measure() -> float:
        durations, value = [], value_of(HOT, size)
        async with _connection(target) as (read, _):
            await read(f"k{HOT}")
            until_s = time.monotonic() + seconds
            while (began_s := time.monotonic()) < until_s or not durations:
                if await read(f"k{HOT}") != [value]:
                    raise ValueError("the cached key has a wrong value")
                durations.append(time.monotonic() - began_s)
                await asyncio.sleep(PROBE_PAUSE_S)
        return median(durations) * 1_000

    return asyncio.run(measure())


class Reader:
    """Reads all keys in a cycle, so that a cache has evicted each before its next turn."""

    def __init__(self, given: Json, begin_probe: Callable[[float], Future[float]]) -> None:
        self._given = given
        self._probe = lambda seconds: asyncio.wrap_future(begin_probe(seconds))
        self._values = {x: value_of(x, given["size"]) for x in range(given["keys"])}
        self._numbers = itertools.cycle(random.sample(range(given["keys"]), given["keys"]))
        self.counts = dict.fromkeys(("gets", "failed", "wrong"), 0)

    async def _get(self, read: Read, number: int) -> None:
        try:
            self.counts["wrong"] += await read(f"k{number}") != [self._values[number]]
        except Exception:
            self.counts["failed"] += 1
        else:
            self.counts["gets"] += 1

    async def measure(self, target: Any) -> Json:
        self.counts = dict.fromkeys(self.counts, 0)
        is_over = False

        async def work(read: Read) -> None:
            while not is_over:
                await self._get(read, next(self._numbers))

        async with _connection(target) as (read, _):
            alone_ms = await self._probe(ALONE_S)
            workers = asyncio.gather(*(work(read) for _ in range(self._given["in_flight"])))
            await asyncio.sleep(WARM_UP_S)
            before, began_s = self.counts["gets"], time.monotonic()
            beside_ms = await self._probe(self._given["seconds"])
            rate = (self.counts["gets"] - before) / (time.monotonic() - began_s)
            is_over = True
            await workers
        return self.counts | {"ops_s": rate, "alone_ms": alone_ms, "beside_ms": beside_ms}


def main(given: Json) -> None:
    with ExitStack() as stack:
        if given["store"] == "dynamo":
            ring = stack.enter_context(dynamo.local(auth=False, **given["options"]))
            target = ring.url
        else:
            from bench.common.stores import store

            running = store(given["store"]).start(3, "interval", {"timeout_s": TIMEOUT_S})
            target = stack.enter_context(running).spec
        if given["loads"]:
            asyncio.run(_load(target, given))
            if given["store"] == "dynamo":
                ring.wait_converged(60)
        spawn = multiprocessing.get_context("spawn")
        prober = stack.enter_context(ProcessPoolExecutor(1, spawn))
        reader = Reader(given, lambda seconds: prober.submit(probe, target, given["size"], seconds))
        print(json.dumps({"module": dynamo.__file__}), flush=True)
        for _ in sys.stdin:
            print(json.dumps(asyncio.run(reader.measure(target))), flush=True)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
