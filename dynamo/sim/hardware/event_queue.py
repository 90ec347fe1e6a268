"""The event queue, ordered by millisecond.

Many events share a millisecond: five nodes schedule 1,500 calls in 100 ms. There is therefore
one FIFO list per millisecond and a heap of the distinct times.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

Call = tuple[Callable[..., None], tuple[Any, ...]]


class EventQueue:
    """Scheduled calls, ordered by time and then by insertion."""

    __slots__ = ("_calls", "times")

    def __init__(self) -> None:
        self.times: list[int] = []  # a heap; the first is the next due time
        self._calls: dict[int, list[Call]] = {}

    def add(self, at_ms: int, call: Callable[..., None], args: tuple[Any, ...]) -> None:
        """Schedule `call(*args)` for `at_ms`."""
        calls = self._calls.get(at_ms)
        if calls is None:
            self._calls[at_ms] = [(call, args)]
            heappush(self.times, at_ms)
        else:
            calls.append((call, args))

    def run_due(self, now_ms: int) -> int:
        """Run the calls of the next millisecond, including those they add, and return the count."""
        calls, count = self._calls[now_ms], 0
        try:
            for call, args in calls:  # includes calls added during the loop
                count += 1
                call(*args)
        except BaseException:
            del calls[:count]  # a call that raised is not repeated
            raise
        del self._calls[now_ms]
        heappop(self.times)
        return count
