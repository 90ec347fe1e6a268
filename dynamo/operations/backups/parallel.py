"""Runs the transfers from several nodes at once, within rate limits."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Mapping
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from threading import Event, Lock, Thread
from time import monotonic, sleep

THREADS_MAX = 8
POLL_S = 0.1

# A job calls its argument between two steps. That raises an exception if the job must end.
Job = Callable[[Callable[[], None]], None]


class RateLimit:
    """Limits the bytes per second that all its users transfer together. 0 is no limit."""

    def __init__(self, bytes_per_s: int) -> None:
        self.bytes_per_s = bytes_per_s
        self._lock = Lock()
        self._free_s = 0.0  # when the transfers so far are within the limit

    def reserve(self, size: int) -> float:
        """Account for a transfer, and return the monotonic time at which it may begin."""
        with self._lock:
            begin_s = max(self._free_s, monotonic())
            self._free_s = begin_s + (size / self.bytes_per_s if self.bytes_per_s else 0)
            return begin_s


def wait_for_limits(size: int, *limits: RateLimit) -> None:
    """Wait until a transfer is within each limit."""
    for limit in limits:
        if (pause_s := limit.reserve(size) - monotonic()) > 0:
            sleep(pause_s)


class _Cancelled(Exception):
    """The caller no longer waits for the job."""


def run_jobs(
    jobs: Mapping[str, Job], on_wait: Callable[[], None]
) -> Generator[tuple[str, Callable[[], None]]]:
    """Start the jobs. Yield each name with a function that waits for the job, and raises its error.

    `on_wait` is called in this thread meanwhile. Closing the generator ends the jobs at their next
    step. It does not wait for them, so that an unresponsive node cannot delay an interrupt.
    """
    threads = min(len(jobs), THREADS_MAX)
    if threads == 1:
        yield from ((name, partial(job, on_wait)) for name, job in jobs.items())
        return
    futures: dict[str, Future[None]] = {name: Future() for name in jobs}
    waiting, is_cancelled = deque(jobs), Event()

    def check() -> None:
        if is_cancelled.is_set():
            raise _Cancelled

    def work() -> None:
        with suppress(IndexError):
            while not is_cancelled.is_set():
                name = waiting.popleft()
                try:
                    jobs[name](check)
                except BaseException as error:
                    futures[name].set_exception(error)
                else:
                    futures[name].set_result(None)

    def finish(future: Future[None]) -> None:
        while wait([future], POLL_S).not_done:
            on_wait()
        future.result()

    try:
        for _ in range(threads):
            Thread(target=work, name="dynamo-fetch", daemon=True).start()
        yield from ((name, partial(finish, future)) for name, future in futures.items())
    finally:
        is_cancelled.set()
