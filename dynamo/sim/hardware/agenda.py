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
    """Calls that are due, the earliest first, and of one millisecond the first noted first."""

    __slots__ = ("_moments", "times")

    def __init__(self) -> None:
        self.times: list[int] = []  # a heap; the first is when something is due next
        self._moments: dict[int, list[Call]] = {}

    def add(self, at_ms: int, call: Callable[..., None], args: tuple[Any, ...]) -> None:
        """Have `call(*args)` made then."""
        moment = self._moments.get(at_ms)
        if moment is None:
            self._moments[at_ms] = [(call, args)]
            heappush(self.times, at_ms)
        else:
            moment.append((call, args))

    def happen(self, now_ms: int) -> int:
        """Make the calls of the next moment, and those that they add to it; how many."""
        moment, count = self._moments[now_ms], 0
        try:
            for call, args in moment:  # also what is added meanwhile
                count += 1
                call(*args)
        except BaseException:
            del moment[:count]  # what raises is over all the same
            raise
        del self._moments[now_ms]
        heappop(self.times)
        return count
