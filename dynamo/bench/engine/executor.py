"""Executes a workload's operations through a driver, and records them for the data check."""

from __future__ import annotations

import random
from bisect import bisect
from collections import Counter
from collections.abc import Awaitable
from itertools import accumulate
from time import monotonic
from zlib import crc32

from dynamo.bench.engine.drivers import PREFIX, StoreDriver
from dynamo.bench.engine.history import ACKED, FAILED, ReadLog, WriteLog
from dynamo.bench.engine.loops import MAYBE, OK
from dynamo.bench.workloads.definition import KINDS, Workload
from dynamo.bench.workloads.generators import Latest
from dynamo.bench.workloads.values import CorruptValue, generate, identify
from dynamo.bench.workloads.ycsb_keys import YcsbLatest, YcsbZipfian

ITEMS_PER_CART = 20  # per writer, which then starts a new cart so that values stay small
STRIDE = 1_000_000_000  # separates the key numbers that different writers insert


class IncompleteScan(Exception):
    """A range read skipped rows, which a sloppy quorum allows during failures."""


class Executor:
    """The operations of one writer."""

    def __init__(self, workload: Workload, driver: StoreDriver, writer: int, seed: int) -> None:
        self.writes, self.reads = WriteLog(), ReadLog()
        self.errors: Counter[str] = Counter()
        self.key_shift = 0  # rotates the loaded keys, so that other ones are hot
        self._workload, self._driver, self._writer = workload, driver, writer
        self._rng = random.Random(f"{seed} worker {writer}")
        self._keys = workload.choose(self._rng, seed)
        self._next_insert = workload.count + writer * STRIDE
        self._inserted: list[int] = []
        self._adds: Counter[int] = Counter()
        self._kinds = [KINDS.index(kind) for kind, share in workload.mix if share]
        self._bounds = list(accumulate(share for _, share in workload.mix if share))[:-1]
        self._calls = [getattr(self, f"_{kind}") for kind in KINDS]

    def choose(self) -> int:
        return self._kinds[bisect(self._bounds, self._rng.random())]

    async def execute(self, kind: int) -> int:
        """Run one operation and return its outcome. Raises CorruptValue."""
        key, loaded = self._keys.next(), self._workload.count
        key = (key + self.key_shift) % loaded if key < loaded else self._inserted[key - loaded]
        try:
            await self._calls[kind](key)
        except CorruptValue:
            raise
        except Exception as error:
            self.errors[type(error).__name__] += 1
            return self._driver.outcome(error, KINDS[kind] not in ("read", "scan"))
        return OK

    async def _read(self, key: int) -> None:
        if self._workload.adds:
            await self._driver.fields(f"{PREFIX}{self._cart(key)}")
        else:
            self._record_read(key, monotonic(), await self._driver.read(f"{PREFIX}{key}"))

    def _record_read(self, key: int, begun: float, values: list[bytes]) -> None:
        self.reads.record(
            key, begun, monotonic(), [identify(self._workload, key, v) for v in values]
        )

    async def _scan(self, key: int) -> None:
        workload = self._workload
        limit = self._rng.randint(workload.scan_min, workload.scan_max)
        rows = await self._driver.scan(f"{PREFIX}{key}", limit)
        keys = [number for number, _ in rows]
        if keys != sorted({number for number in keys if number >= key})[:limit]:
            raise CorruptValue(f"a scan of {limit} rows from key {key} returned {keys!r:.60}")
        for number, values in rows:
            for value in values:
                identify(workload, number, value)
        loaded = list(range(key, workload.count, workload.groups)[:limit])
        if keys[: len(loaded)] != loaded and "delete" not in workload.kinds:
            raise IncompleteScan

    def _begin_write(self, key: int) -> tuple[int, bytes]:
        seq = self.writes.begin(key, monotonic())
        value = generate(self._workload, self._rng, key, (self._writer, seq))
        if not self._workload.tagged:
            self.writes.content[seq] = crc32(value)
        return seq, value

    async def _complete(self, seqs: list[int], call: Awaitable[None]) -> None:
        """Await a call, and record the result for the writes that it made."""
        try:
            await call
        except Exception as error:
            if self._driver.outcome(error, True) != MAYBE:
                for seq in seqs:
                    self.writes.end(seq, monotonic(), FAILED)
            raise
        for seq in seqs:
            self.writes.end(seq, monotonic(), ACKED)

    def write(self, key: int) -> Awaitable[None]:
        seq, value = self._begin_write(key)
        return self._complete([seq], self._driver.update(f"{PREFIX}{key}", value))

    _update = write

    async def _insert(self, _: int) -> None:
        key, self._next_insert = self._next_insert, self._next_insert + 1
        await self.write(key)
        if isinstance(self._keys, Latest | YcsbLatest | YcsbZipfian):
            self._inserted.append(key)
            self._keys.grow(self._keys.count + 1)

    async def _delete(self, key: int) -> None:
        seq = self.writes.begin(key, monotonic(), deletes=True)
        await self._complete([seq], self._driver.delete(f"{PREFIX}{key}"))

    async def _modify(self, key: int) -> None:
        begun, seqs = monotonic(), list[int]()

        def change(values: list[bytes]) -> bytes:
            self._record_read(key, begun, values)
            seq, value = self._begin_write(key)
            seqs.append(seq)
            return value

        await self._complete(seqs, self._driver.modify(f"{PREFIX}{key}", change))

    async def _add(self, base: int) -> None:
        key, item = self._cart(base), self._workload.adds == "item"
        self._adds[base] += 1
        count = 1 if item else self._adds[base]
        seq = self.writes.begin(key, monotonic(), content=count)
        field = f"{self._writer}.{seq}" if item else f"w{self._writer}"
        await self._complete([seq], self._driver.add(f"{PREFIX}{key}", {field: count}))

    def _cart(self, base: int) -> int:
        full = self._adds[base] // ITEMS_PER_CART if self._workload.adds == "item" else 0
        return base + self._workload.count * full
