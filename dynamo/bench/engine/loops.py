"""The load loops, and their log of operations.

An open loop sends each operation when it is due, regardless of earlier responses, which avoids
coordinated omission. A closed loop keeps a fixed number of operations in flight.

`python -m bench compare` runs this module with other releases, so it must not import the client.
"""

from __future__ import annotations

import asyncio
import math
import signal
import threading
import time
from array import array
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Self

from dynamo.bench.engine.alarm import PreciseTimer

# "maybe" is a failed write that may have been applied. "unsent" means that the loop was too far
# behind, and "unanswered" that the driver had not returned well after the timeout.
OUTCOMES = ("ok", "refused", "error", "timeout", "maybe", "unsent", "unanswered")
OK, REFUSED, ERROR, TIMEOUT, MAYBE, UNSENT, UNANSWERED = range(len(OUTCOMES))
IN_FLIGHT_MAX = 4_096  # per open loop; an unbounded queue would measure itself
OPS_MAX = 5_000_000  # per log
BATCH = 16  # overdue operations to send before processing responses
DRAIN_S = 1.0  # extra wait after the last operation's timeout
POLL_S = 0.1  # how soon an idle loop notices `stop`


class Columns:
    """A log stored as one array per field, which makes appending and transferring it cheap."""

    def __len__(self) -> int:
        return len(next(iter(vars(self).values())))

    def pack(self) -> dict[str, bytes]:
        return {name: c.tobytes() for name, c in vars(self).items() if isinstance(c, array)}

    @classmethod
    def unpack(cls, columns: dict[str, bytes]) -> Self:
        log = cls()
        for name, data in columns.items():
            getattr(log, name).frombytes(data)
        return log


class OpLog(Columns):
    """The type and outcome of each operation, and when it was due, sent and finished."""

    def __init__(self) -> None:
        self.kind, self.outcome = array("b"), array("b")
        self.due, self.sent, self.ended = array("d"), array("d"), array("d")

    def __iter__(self) -> Iterator[tuple[int, int, float, float, float]]:
        return zip(self.kind, self.outcome, self.due, self.sent, self.ended, strict=True)

    def record(self, kind: int, outcome: int, due: float, sent: float, ended: float) -> None:
        if len(self.kind) >= OPS_MAX:
            raise ValueError(f"more than {OPS_MAX:,} operations in one process: shorten the run")
        self.kind.append(kind)
        self.outcome.append(outcome)
        self.due.append(due)
        self.sent.append(sent)
        self.ended.append(ended)


class LoadLoop:
    """One run of a loop. `choose` picks an operation type, and `execute` returns its outcome.

    An exception from `execute` stops the loop and is raised once the other operations finish.
    """

    def __init__(
        self,
        execute: Callable[[int], Awaitable[int]],
        choose: Callable[[], int] = lambda: 0,
        timeout_s: float = 10.0,
    ) -> None:
        self.ops = OpLog()
        self._execute, self._choose, self._timeout_s = execute, choose, timeout_s
        self._tasks: set[asyncio.Task[None]] = set()
        self._error: BaseException | None = None
        self._stopped = False

    def stop(self) -> None:
        """Send no more operations."""
        self._stopped = True

    async def open(self, schedule: Iterable[float]) -> OpLog:
        """Send an operation at each `time.monotonic()` value in the schedule."""
        alarm = PreciseTimer()
        try:
            for number, due in enumerate(schedule):
                while (now := time.monotonic()) < due and not self._stopped:
                    await alarm.until(min(due, now + POLL_S))
                if self._stopped:
                    break
                if len(self._tasks) >= IN_FLIGHT_MAX or now - due > self._timeout_s:
                    self.ops.record(self._choose(), UNSENT, due, due, due)
                else:
                    self._track(asyncio.create_task(self._perform(due)))
                if number % BATCH == 0:
                    await asyncio.sleep(0)
        finally:
            alarm.close()
        return await self._drain()

    async def closed(self, in_flight: int, seconds: float = math.inf, count: int = 0) -> OpLog:
        """Keep `in_flight` operations running, for `seconds` or for `count` operations."""
        until = time.monotonic() + seconds
        tickets = iter(range(count or OPS_MAX + 1))

        async def lane() -> None:
            for _ in tickets:
                if self._stopped or (now := time.monotonic()) >= until:
                    break
                await self._perform(now)

        for _ in range(in_flight):
            self._track(asyncio.create_task(lane()))
        while self._tasks and not self._stopped and time.monotonic() < until:
            await asyncio.wait(self._tasks, timeout=POLL_S)
        return await self._drain()

    async def _perform(self, due: float) -> None:
        kind, outcome, sent = self._choose(), UNANSWERED, time.monotonic()
        try:
            outcome = await self._execute(kind)
        finally:
            self.ops.record(kind, outcome, due, sent, time.monotonic())

    def _track(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._finished)

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):
            self._error = self._error or error
            self.stop()

    async def _drain(self) -> OpLog:
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=self._timeout_s + DRAIN_S)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._error:
            raise self._error
        return self.ops


async def for_each[T](
    items: Iterable[T], call: Callable[[T], Awaitable[object]], tries: int = 6, in_flight: int = 32
) -> None:
    """Process items concurrently and unmeasured, retrying temporary errors with backoff."""
    remaining = iter(items)
    errors: list[Exception] = []

    async def lane() -> None:
        for item in remaining:
            for attempt in range(1, tries + 1):
                if errors:
                    return
                try:
                    await call(item)
                    break
                except Exception as error:
                    if attempt == tries or not getattr(error, "retryable", True):
                        errors.append(error)
                    else:
                        await asyncio.sleep(0.05 * 2**attempt)

    await asyncio.gather(*(lane() for _ in range(in_flight)))
    if errors:
        raise errors[0]


def run_interruptible[T](coroutine: Coroutine[object, object, T]) -> T:
    """Like `asyncio.run`, but signal handlers run between tasks, so they can raise safely."""

    async def main() -> T:
        defer: Callable[..., object] = asyncio.get_running_loop().call_soon_threadsafe
        with ExitStack() as restore:
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                handler = signal.getsignal(number)
                if callable(handler) and threading.current_thread() is threading.main_thread():
                    restore.callback(signal.signal, number, handler)
                    signal.signal(number, partial(defer, handler))
            return await coroutine

    return asyncio.run(main())
