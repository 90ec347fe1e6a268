"""Background reads and overwrites for scenarios whose length is not known in advance."""

from __future__ import annotations

import asyncio
import gc
import math
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial

import dynamo
from bench.common.bulk import key_of
from dynamo.bench.engine.loops import ERROR, OK, LoadLoop, OpLog
from dynamo.bench.engine.worker import LoadSettings
from dynamo.bench.results.hdr import Latencies
from dynamo.bench.results.summary import Json, tally
from dynamo.bench.workloads.definition import KINDS
from dynamo.bench.workloads.generators import arrivals

READ, UPDATE = KINDS.index("read"), KINDS.index("update")
COLUMNS = ("measurement", "result", "comparison")  # of every scenario's table


class BackgroundLoad:
    """A load with a log and marked events. `choose` and `execute` are those of `LoadLoop`."""

    def __init__(
        self,
        execute: Callable[[int], Awaitable[int]],
        timeout_s: float,
        choose: Callable[[], int] = lambda: READ,
    ) -> None:
        self._load = partial(LoadLoop, execute, choose, timeout_s)
        self._timeout_s = timeout_s
        self._rng = random.Random(1)
        self.began, self.ops = time.monotonic(), OpLog()
        self.marks: list[Json] = []

    def mark(self, event: str) -> float:
        """Record an event, and return its time since the start."""
        self.marks.append({"at_s": round(time.monotonic() - self.began, 2), "what": event})
        return self.marks[-1]["at_s"]

    async def capacity(self, seconds: float) -> float:
        """Return the throughput of a closed loop."""
        return (await self._load().closed(64, seconds)).outcome.count(OK) / seconds

    @asynccontextmanager
    async def running(self, rate: float) -> AsyncIterator[None]:
        """Run an open loop during the block, and keep its log in `ops`."""
        # A full garbage collection (70 ms) or a thread holding the GIL (5 ms) would add latency.
        gc.collect()
        gc.freeze()
        interval = sys.getswitchinterval()
        sys.setswitchinterval(0.0005)
        load, start = self._load(), time.monotonic()
        offsets = arrivals("poisson", self._rng, rate) if rate else ()
        task = asyncio.create_task(load.open(start + offset for offset in offsets))
        try:
            yield
        finally:
            load.stop()
            sys.setswitchinterval(interval)
            self.ops = await task

    def between(self, start_s: float, end_s: float, intervals: int = 1) -> list[Json]:
        """Summarize the operations that were due in each interval of a period."""
        period = LoadSettings(seconds=max(end_s - start_s, 0.01), timeout_s=self._timeout_s)
        summaries = []
        for each in tally([self.ops], self.began + start_s, period, intervals)["all"]:
            times = Latencies.of(each.response).percentiles()
            counts = {"ok": each.outcomes[OK], "failed": each.failed}
            summaries.append(counts | times | {"slowest_ms": times["max_ms"]})
        return summaries

    def series(self) -> list[Json]:
        """Summarize each second in which operations were due."""
        end = 1 + math.floor(max(self.ops.due, default=self.began) - self.began)
        seconds = enumerate(self.between(0, end, end))
        return [{"at_s": at, **each} for at, each in seconds if each["ok"] or each["failed"]]


class Traffic(BackgroundLoad):
    """Half reads and half overwrites. The client needs a merge function for siblings."""

    def __init__(
        self,
        get: Callable[[str], Awaitable[object]],
        put: Callable[[str, bytes], Awaitable[object]],
        keys: int,
        size: int,
        timeout_s: float,
        failure: type[Exception] = dynamo.DynamoError,
    ) -> None:
        super().__init__(self._execute, timeout_s, lambda: self._rng.choice((READ, UPDATE)))
        self._get, self._put, self._failure = get, put, failure
        self._keys, self._value = keys, b"w" * size

    async def _execute(self, kind: int) -> int:
        key = key_of(self._rng.randrange(self._keys))
        try:
            await (self._get(key) if kind == READ else self._put(key, self._value))
        except self._failure:
            return ERROR
        return OK
