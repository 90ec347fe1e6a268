"""The WAITs and timers of a fake client's watches, served by a real node's waiter table.

An idle watch never advances the virtual clock, or it would expire other keys in the background.
It waits for a write or for `advance`. Only the caller's own time limit also runs in real time.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from dynamo.client.errors import ClientClosed
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.waits import Backoff, Interrupt, Limit, Timer, Wait
from dynamo.core.base import messages as m
from dynamo.core.coordinator.waiters import Waiters
from dynamo.testing.fakestore import WALL_ORIGIN_MS


class Alarm(Protocol):
    """A scheduled real-time callback."""

    def cancel(self) -> None: ...


class Clock(Protocol):
    """The fake's virtual clock."""

    at_ms: int


class Pending(NamedTuple):
    """An unfinished operation's request number, completion callback and real-time limit."""

    req: int
    ended: Callable[[Op], None]
    alarm: Alarm | None


class FakeWaits:
    """The unfinished operations of all watches. The transport's lock protects it."""

    def __init__(self, clock: Clock, alarm: Callable[[float, Op], Alarm]) -> None:
        """`alarm(seconds, op)` arranges for `finish(op)` after that much real time."""
        self._clock = clock
        self._alarm = alarm
        self._waiters = Waiters(0, self._respond)
        self._pending: dict[Op, Pending] = {}
        self._requests: dict[int, Op] = {}
        self._req = 0
        self._closed = False

    def begin(self, op: Op, ended: Callable[[Op], None]) -> None:
        """Start a WAIT or a timer. Call `run` afterwards."""
        now_ms = self._clock.at_ms
        self._req += 1
        alarm = self._alarm((op.deadline_ms - now_ms) / 1000, op) if isinstance(op, Limit) else None
        self._pending[op] = Pending(self._req, ended, alarm)
        self._requests[self._req] = op
        if self._closed:
            self.close()
        elif isinstance(op, Wait):
            op.replicas = 1
            request = m.Wait(req=self._req, timeout_ms=0, **op.params.message_fields())
            if op.index or not self._waiters.wait(b"", request, now_ms):
                self.finish(op)
        elif isinstance(op, Interrupt):
            self.finish(op.timer)
        elif isinstance(op, Backoff):
            self._clock.at_ms = max(now_ms, op.deadline_ms)

    def run(self, written: list[bytes]) -> None:
        """Finish the operations that wait for these keys or for the current virtual time."""
        now_ms = self._clock.at_ms
        self._waiters.written(written)
        self._waiters.expire(now_ms)
        for op in [x for x in self._pending if isinstance(x, Timer) and x.deadline_ms <= now_ms]:
            self.finish(op)

    def cancel(self, op: Op) -> Pending | None:
        """Drop an operation without reporting it."""
        pending = self._pending.pop(op, None)
        if pending is not None:
            op.done, op.ended_ms = True, self._clock.at_ms
            del self._requests[pending.req]
            if pending.alarm is not None:
                pending.alarm.cancel()
        return pending

    def finish(self, op: Op) -> None:
        """Complete an operation, unless it has already finished."""
        if (pending := self.cancel(op)) is not None:
            pending.ended(op)

    def close(self) -> None:
        """Fail all current and future operations."""
        self._closed = True
        for op in list(self._pending):
            op.error = ClientClosed("the client was closed while this call was in progress")
            self.finish(op)

    def _respond(self, client: bytes, response: m.WaitOk) -> None:
        if (op := self._requests.get(response.req)) is not None:
            op.response = replace(response, wall_ms=WALL_ORIGIN_MS + self._clock.at_ms)
            self.finish(op)
