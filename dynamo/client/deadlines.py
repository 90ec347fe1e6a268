"""`with dynamo.deadline(seconds):` sets one time limit for all calls inside, including retries.

Blocks can be nested, and an inner block can only shorten the limit. The limit is a context
variable, so asyncio tasks started inside the block inherit it. It ends with the block, also in such
copies of the context: a server can start later requests from one.

Simulated rings and fake clients have virtual clocks. A block limits their calls too, each measured
on its own clock.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextvars import ContextVar, Token
from dataclasses import dataclass
from types import TracebackType
from weakref import WeakSet

from dynamo.client.options import Seconds, seconds_ms


@dataclass(slots=True)
class _Block:
    """The deadline of one block, on the system's clock and on each existing virtual clock."""

    duration_ms: int
    until_ms: int
    virtual_until_ms: Mapping[Clock, int]
    has_ended: bool = False


_blocks: ContextVar[tuple[_Block, ...]] = ContextVar("dynamo_deadlines", default=())
_clocks: WeakSet[Clock] = WeakSet()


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
        for block in _blocks.get():
            if not block.has_ended:
                # A clock created inside the block started at 0 no earlier than the block did.
                end_ms = min(end_ms, block.virtual_until_ms.get(self, block.duration_ms))
        return end_ms


# This clock advances while the machine is suspended. Otherwise, after a laptop resumes, its
# requests would look hours old to the nodes and be dropped.
_CLOCK = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", -1))  # -1: Windows


if _CLOCK == -1:

    def now_ms() -> int:
        """The clock of both drivers."""
        return time.monotonic_ns() // 1_000_000

else:

    def now_ms() -> int:
        """The clock of both drivers."""
        return time.clock_gettime_ns(_CLOCK) // 1_000_000


def until_ms(timeout_ms: int) -> int:
    """The deadline of an operation that starts now."""
    end_ms = now_ms() + timeout_ms
    for block in _blocks.get():
        if not block.has_ended:
            end_ms = min(end_ms, block.until_ms)
    return end_ms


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
        self._tokens: list[tuple[_Block, Token[tuple[_Block, ...]]]] = []

    def __enter__(self) -> deadline:
        ms = self._ms
        block = _Block(ms, now_ms() + ms, {clock: clock.now_ms + ms for clock in list(_clocks)})
        outer = [outer for outer in _blocks.get() if not outer.has_ended]
        self._tokens.append((block, _blocks.set((*outer, block))))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        block, token = self._tokens.pop()
        block.has_ended = True
        _blocks.reset(token)
