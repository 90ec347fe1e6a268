"""Closed loops that check every reply. Each caller has its own keys, so one reply is correct."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from itertools import count, cycle
from typing import Any

from dynamo.bench.workloads.values import CorruptValue, value_of

BATCH_KEYS = 100


class Dataset:
    """The acknowledged state of a bucket's keys. Each operation takes a client and a key number."""

    def __init__(self, keys: int, size: int) -> None:
        self.keys = keys
        self._size = size
        self._writes = count()
        self._values: dict[int, bytes] = {}
        self._counts = Counter[int]()

    async def get(self, client: Any, number: int) -> None:
        _check(f"key{number}", await client.get(f"key{number}"), self._values[number])

    async def set(self, client: Any, number: int) -> None:
        self._values[number] = value = value_of(number, 0, next(self._writes), self._size)
        await client.put(f"key{number}", value)

    async def increment(self, client: Any, number: int) -> None:
        self._counts[number] += 1
        key = f"counter{number}"
        _check(key, await client.increment(key), b"%d" % self._counts[number])

    async def batch(self, client: Any, number: int) -> None:
        numbers = [(number + offset) % self.keys for offset in range(BATCH_KEYS)]
        values = await client.get_batch([f"key{each}" for each in numbers])
        _check(f"the batch from key{number}", values, [self._values[each] for each in numbers])

    async def once_per_key(self, operation: str, clients: Sequence[Any]) -> None:
        async def caller(first: int, client: Any) -> None:
            for number in range(first, self.keys, len(clients)):
                await getattr(self, operation)(client, number)

        await asyncio.gather(*(caller(*each) for each in enumerate(clients)))

    async def closed_loop(
        self, operation: str, clients: Sequence[Any], seconds: float
    ) -> list[float]:
        """Keep one request in flight for each entry of `clients`, and return the latencies."""
        call, until = getattr(self, operation), time.perf_counter() + seconds
        latencies = []

        async def caller(first: int, client: Any) -> None:
            for number in cycle(range(first, self.keys, len(clients))):
                began = time.perf_counter()
                await call(client, number)
                latencies.append((ended := time.perf_counter()) - began)
                if ended >= until:
                    return

        await asyncio.gather(*(caller(*each) for each in enumerate(clients)))
        return latencies


def _check(name: str, actual: object, expected: object) -> None:
    if actual != expected:
        raise CorruptValue(f"{name} returned {actual!r:.60} instead of {expected!r:.60}")
