"""A fixed-window rate limiter, shared by all processes of an application.

* Within one healthy site, the limit is never exceeded. Each call increments the counter before
  reading it, so concurrent calls may be rejected slightly below the limit.
* Other sites' calls count once they are replicated, so a burst can reach the limit in every site.
* During a network partition, each side enforces the limit separately.
* If the counter is unavailable, `unsure` decides whether the call is allowed.
* Windows start at the same time for all users, so a burst across a window boundary can reach twice
  the limit. Rejected calls are counted too.

Use it to prevent accidental overuse, not to enforce a strict quota such as stock.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import dynamo


class Limiter:
    """Allows each user `calls` calls per window of `seconds`. `name` separates limits."""

    def __init__(
        self,
        kv: dynamo.Bucket[Any],
        calls: int,
        seconds: float,
        unsure: bool = True,
        name: str = "calls",
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._counts = kv.bucket(f"{name}-{seconds:g}s")  # one bucket per window length
        self._calls = calls
        self._seconds = seconds
        self._unsure = unsure
        self._clock = clock

    def _window(self) -> int:
        return int(self._clock() / self._seconds)

    def allow(self, user: str) -> bool:
        """Count a call, and return whether it is within the limit."""
        count = self._counts.counter(f"{user}:{self._window()}")
        try:
            count.increment()  # not repeated if it fails: it may have been counted
            return count.value <= self._calls
        except dynamo.DynamoError:
            return self._unsure

    def sweep(self) -> int:
        """Delete old counters and return their number. Run this periodically in one process."""
        past = [
            entry.key
            for entry in self._counts.scan()
            if int(str(entry.key).rpartition(":")[2]) < self._window() - 1
        ]
        for key in past:
            self._counts.delete(key)
        return len(past)


def main(
    ring: Any,
    clock: Callable[[], float] = time.time,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Exceed the limit by alternating between two clients."""
    with ring.client() as one, ring.client() as other:
        web = [Limiter(kv, calls=5, seconds=10, clock=clock) for kv in (one, other)]
        sleep(10 - clock() % 10)  # a window begins
        answers = [web[call % 2].allow("ada") for call in range(8)]
        print("Ada calls 8 times, and 5 are allowed in 10 s:", *map(_shown, answers))
        print("Bob has a separate limit:                    ", _shown(web[0].allow("bob")))
        sleep(10)
        print("Ada again, in the next window:               ", _shown(web[1].allow("ada")))
        sleep(10)
        print("Counters of past windows that were deleted:  ", web[0].sweep())


def _shown(allowed: bool) -> str:
    return "yes" if allowed else "no"


if __name__ == "__main__":
    with dynamo.local(nodes=5) as ring:
        main(ring)
