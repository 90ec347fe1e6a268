"""`with dynamo.deadline(seconds):` sets one time limit for all calls inside, including retries.

Blocks can be nested, and an inner block can only shorten the limit. The limit is a context
variable, so asyncio tasks started inside the block inherit it.

Simulated rings and fake clients have virtual clocks. A block limits their calls too, each measured
on its own clock.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextvars import ContextVar, Token
from types import TracebackType
from typing import NamedTuple
from weakref import WeakSet

from dynamo.client.options import Seconds, seconds_ms

_until_ms: ContextVar[int | None] = ContextVar("dynamo_deadline", default=None)


class Clock:
    """A virtual clock for simulated and fake clients. It starts at 0."""

    def __init__(self) -> None:
        _clocks.add(self)

    @property
    def now_ms(self) -> int:
        """The elapsed virtual time in milliseconds."""
        raise AssertionError("subclasses must implement now_ms")

    def until_ms(self, timeout_ms: int) -> int:
        """The deadline, on this clock, of an operation that starts now."""
        end_ms = self.now_ms + timeout_ms
        limits = _virtual.get()
        if limits is None:
            return end_ms
        # A clock created inside the block started at 0 no earlier than the block did.
        return min(end_ms, limits.of.get(self, limits.longest_ms))


class _Limits(NamedTuple):
    """A block's deadline on each existing virtual clock; `longest_ms` on later clocks."""

    longest_ms: int
    of: Mapping[Clock, int]


_clocks: WeakSet[Clock] = WeakSet()
_virtual: ContextVar[_Limits | None] = ContextVar("dynamo_virtual_deadline", default=None)


def _limits(ms: int) -> _Limits:
    """Return the limits of a block of `ms`, nested in the current block."""
    outer = _virtual.get()
    longest_ms = ms if outer is None else min(ms, outer.longest_ms)
    return _Limits(longest_ms, {clock: clock.until_ms(ms) for clock in list(_clocks)})


# This clock advances while the machine is suspended. Otherwise, after a laptop resumes, its
# requests would look hours old to the nodes and be dropped.
_CLOCK = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", -1))  # -1: Windows


def now_ms() -> int:
    """The clock of both drivers."""
    return (time.monotonic_ns() if _CLOCK == -1 else time.clock_gettime_ns(_CLOCK)) // 1_000_000


def until_ms(timeout_ms: int) -> int:
    """The deadline of an operation that starts now."""
    end_ms = now_ms() + timeout_ms
    block_ms = _until_ms.get()
    return end_ms if block_ms is None or end_ms < block_ms else block_ms


class SystemClock:
    """The `CallClock` of real clients."""

    now_ms = staticmethod(now_ms)
    until_ms = staticmethod(until_ms)

    @staticmethod
    def wall_ms() -> int:
        """The Unix time."""
        return time.time_ns() // 1_000_000


class deadline:  # noqa: N801 - used as a statement
    """Make every call in the block finish within `seconds` of entering it."""

    __slots__ = ("_ms", "_tokens")

    def __init__(self, seconds: Seconds) -> None:
        self._ms = seconds_ms("deadline", seconds)
        self._tokens: list[tuple[Token[int | None], Token[_Limits | None]]] = []

    def __enter__(self) -> deadline:
        limits = _virtual.set(_limits(self._ms))
        self._tokens.append((_until_ms.set(until_ms(self._ms)), limits))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        until, limits = self._tokens.pop()
        _until_ms.reset(until)
        _virtual.reset(limits)
