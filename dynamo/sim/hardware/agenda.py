"""The event queue, ordered by millisecond.

Many events share a millisecond: five nodes schedule 1,500 calls in 100 ms. The agenda therefore has
one FIFO queue per millisecond and a heap of the distinct times.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

Call = tuple[Callable[..., None], tuple[Any, ...]]


class Agenda:
    """Scheduled calls, ordered by time and then by insertion."""

    __slots__ = ("_moments", "times")

    def __init__(self) -> None:
        self.times: list[int] = []  # a heap; the first is the next due time
        self._moments: dict[int, list[Call]] = {}

    def add(self, at_ms: int, call: Callable[..., None], args: tuple[Any, ...]) -> None:
        """Schedule `call(*args)` for `at_ms`."""
        moment = self._moments.get(at_ms)
        if moment is None:
            self._moments[at_ms] = [(call, args)]
            heappush(self.times, at_ms)
        else:
            moment.append((call, args))

    def happen(self, now_ms: int) -> int:
        """Run the calls of the next millisecond, including those they add, and return the count."""
        moment, count = self._moments[now_ms], 0
        try:
            for call, args in moment:  # includes calls added during the loop
                count += 1
                call(*args)
        except BaseException:
            del moment[:count]  # a call that raised is not repeated
            raise
        del self._moments[now_ms]
        heappop(self.times)
        return count
