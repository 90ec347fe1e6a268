"""Applies the client's limits for bulk calls to the keys of one gateway request.

Each key's work is a coroutine rather than a flow, so it cannot run in a batch. The rules are those
of `client.calls.pacing`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from dynamo.client.api.aio import AsyncBucket
from dynamo.client.calls.backlog import wait_for_backlog
from dynamo.client.calls.pacing import TIMEOUTS, ByteWindow
from dynamo.client.errors import DynamoError, QuorumUnavailable
from dynamo.client.protocol.resends import RETRY_SHARE


class Pacer:
    """Delays each action until the link to the ring has room for it."""

    def __init__(self, view: AsyncBucket[bytes], *, reads: bool, writes: bool) -> None:
        self._driver, self._pacing = view._driver, view._calls.pacing()
        self._clock, self._timeout_ms = self._pacing.clock, self._pacing.options.timeout_ms
        self._writes = writes
        self._window = ByteWindow(self._pacing, self._timeout_ms, reads_first=reads)
        self._active = self._bytes = 0
        self._started = 0  # actions so far
        self._received = 0  # bytes that the window has not recorded yet
        self._late_ms: list[int] = []  # see `wait_for_backlog`; one for each late action
        self._turn = asyncio.Lock()  # keeps the waiting actions in order
        self._finished = asyncio.Event()

    def record_values(self, size: int) -> None:
        """Report the size of the values that an action has read."""
        self._received += size

    async def run[T](self, action: Callable[[], Awaitable[T]], size: int) -> T:
        """Run an action that sends `size` bytes. Repeat it if only a read has timed out."""
        timeout: DynamoError | None = None
        while True:
            if self._late_ms or self._turn.locked() or not self._fits(size):
                await self._wait_for_room(size)
            started_ms = self._clock.now_ms()
            if timeout and (not self._window.is_paced or self._clock.until_ms(1) <= started_ms):
                raise timeout
            self._started += 1
            lone_number = 0 if self._active else self._started
            self._active, self._bytes = self._active + 1, self._bytes + size
            try:
                result = await action()
            except DynamoError as error:
                if not self._record_failure(error, started_ms, lone_number == self._started):
                    raise
                timeout = error
            else:
                self._record_success(size, started_ms, type(result))
                return result
            finally:
                self._active, self._bytes = self._active - 1, self._bytes - size
                self._finished.set()

    def finish(self) -> None:
        """Remember what the next request starts with."""
        self._window.finish()

    def _fits(self, size: int) -> bool:
        free = self._window.free_bytes(self._active, self._bytes, self._writes)
        return not self._active or size + self._window.overhead_bytes <= free

    async def _wait_for_room(self, size: int) -> None:
        async with self._turn:
            while self._late_ms or not self._fits(size):
                if self._active:
                    self._finished.clear()
                    await self._finished.wait()
                else:
                    flow = wait_for_backlog(self._pacing, min(self._late_ms), self._timeout_ms)
                    self._window.waited(await self._driver.run_batch(flow))
                    self._late_ms.clear()

    def _record_success(self, size: int, started_ms: int, kind: type) -> None:
        now_ms = self._clock.now_ms()
        self._window.record(1, size, self._received, now_ms - started_ms, kind)
        self._received = 0
        if self._window.was_queued(now_ms - started_ms):
            self._late_ms.append(now_ms - 1)  # it may have been sent twice

    def _record_failure(self, error: DynamoError, started_ms: int, was_alone: bool) -> bool:
        """Record an error, and return whether to repeat its action."""
        if isinstance(error, QuorumUnavailable):
            self._window.stop_pacing()
        took_ms = self._clock.now_ms() - started_ms
        if type(error) not in TIMEOUTS or took_ms < self._timeout_ms // RETRY_SHARE:
            return False
        is_reported = bool(getattr(error, "coordinator", ""))
        if not self._window.timed_out(was_alone, is_reported):
            return False
        self._late_ms.append(self._window.since_ms)
        is_read = getattr(error, "op", "") == "get" and not error.maybe_applied
        return is_read and self._window.may_repeat
