"""Progress reports and polling for operations that take a while."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple


class ProgressReport(NamedTuple):
    """A long operation has `done` of `total` units in its `step`. `total` is None if unknown."""

    step: str
    done: int
    total: int | None


ProgressCallback = Callable[[ProgressReport], None]
Advance = Callable[[int], None]  # receives the number of items processed since the last call


def ignore_progress(progress: ProgressReport) -> None:
    """The default `ProgressCallback`."""


def start_step(progress: ProgressCallback, step: str, total: int | None = None) -> Advance:
    """Report the start of a step, and return the function that advances it."""
    done = 0

    def advance(count: int) -> None:
        nonlocal done
        done += count
        progress(ProgressReport(step, done, total))

    advance(0)
    return advance


def wait_until[T](poll: Callable[[], T], timeout: float | None, interval: float) -> T:
    """Call `poll` until its result is true or `timeout` seconds have passed; return that result.

    `poll` is called at least once. A `timeout` of None means no limit.
    """
    deadline = float("inf") if timeout is None else time.monotonic() + timeout
    while not (result := poll()) and (remaining := deadline - time.monotonic()) > 0:
        time.sleep(min(interval, remaining))
    return result
