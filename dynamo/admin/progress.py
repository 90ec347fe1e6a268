"""Progress reports and polling for operations that take a while."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple, TypeVar

T = TypeVar("T")


class ProgressReport(NamedTuple):
    """A long operation has `done` of `total` units in its `step`. `total` is None if unknown."""

    step: str
    done: int
    total: int | None


ProgressCallback = Callable[[ProgressReport], None]


def ignore_progress(progress: ProgressReport) -> None:
    """The default `ProgressCallback`."""


def wait_until(poll: Callable[[], T], timeout: float | None, interval: float) -> T:
    """Call `poll` until its result is true or `timeout` seconds have passed; return that result.

    `poll` is called at least once. A `timeout` of None means no limit.
    """
    deadline = float("inf") if timeout is None else time.monotonic() + timeout
    while not (result := poll()) and (remaining := deadline - time.monotonic()) > 0:
        time.sleep(min(interval, remaining))
    return result
