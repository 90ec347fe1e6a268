"""Measures how long the calling thread waits for the disk.

A long call is not enough: large values, a busy machine and a CPU limit also cause those. A thread
has waited only if it also went to sleep, and only for the time in which it was not running.
"""

from __future__ import annotations

from time import perf_counter, thread_time

WAIT_S_MIN = 0.00025  # a shorter wait is cheaper than passing the read to a thread or a later step


class WaitStopwatch:
    """Adds up the waits of this thread. Starting and checking it each cost two system calls."""

    def __init__(self) -> None:
        self.waited_s = 0.0
        self._sleeps, self._off_cpu_s = thread_sleeps(), off_cpu_s()

    def check(self) -> float:
        """Add the wait since the last check, unless it was short, and return the total."""
        sleeps, now_s = thread_sleeps(), off_cpu_s()
        if sleeps > self._sleeps and now_s - self._off_cpu_s >= WAIT_S_MIN:
            self.waited_s += now_s - self._off_cpu_s
        self._sleeps, self._off_cpu_s = sleeps, now_s
        return self.waited_s


def off_cpu_s() -> float:
    """A clock that stops while this thread runs."""
    return perf_counter() - thread_time()


def thread_sleeps() -> int:
    """How often this thread has given up the CPU voluntarily."""
    import resource  # Windows lacks it, and some commands import the stores there

    return resource.getrusage(getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)).ru_nvcsw
