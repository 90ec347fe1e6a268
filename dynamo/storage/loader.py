"""Reads rows into an engine's cache in slices, and times the waits for the disk (`read_ahead`).

This runs in the event loop. A thread would not help: RocksDB's iterators hold the GIL while they
wait, and each SQLite connection has its own cache.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from time import perf_counter, thread_time
from weakref import WeakSet

from dynamo.storage.contract import Row
from dynamo.storage.read_speed import thread_sleeps

CHECK_S = 0.0005  # how often a slice checks whether it has waited, which costs two system calls
WAIT_S_MIN = 0.00025  # a shorter wait between two checks is ignored

Cursor = Generator[Row, None, None]


class DiskLoader:
    """The `Loader` of a disk store. If `keeps_cursors`, they may stay open across commits."""

    def __init__(
        self,
        open_cursor: Callable[[int, bytes, bytes | None, int, bool], Cursor],
        read: Callable[[bytes], bytes | None],
        keeps_cursors: bool,
    ) -> None:
        self._read = read
        self._open_cursor = open_cursor
        self._keeps_cursors = keeps_cursors
        self._cursors: WeakSet[Cursor] = WeakSet()
        self._closings = 0

    def rows(
        self, space: int, start: bytes, end: bytes | None, expected: int, reverse: bool
    ) -> Iterator[Row]:
        closings = -1
        while closings != self._closings and (end is None or start < end):
            closings = self._closings
            cursor = self._open_cursor(space, start, end, expected, reverse)
            self._cursors.add(cursor)
            for row in cursor:
                start, end = (start, row[0]) if reverse else (row[0] + b"\0", end)
                yield row

    def row(self, space: int, key: bytes) -> bytes | None:
        return self._read(bytes([space]) + key)

    def run(self, reads: Iterator[None], wait_us: int) -> tuple[bool, int]:
        stopwatch = _WaitStopwatch()
        try:
            for _ in reads:
                if perf_counter() >= stopwatch.check_at and stopwatch.waited_us() > wait_us:
                    return False, stopwatch.total_us
            return True, stopwatch.waited_us()
        finally:
            if not self._keeps_cursors:
                self.close_cursors()

    def close_cursors(self) -> None:
        """Release the engine's resources. Unfinished iterators continue with new cursors."""
        self._closings += 1
        for cursor in list(self._cursors):
            cursor.close()


class _WaitStopwatch:
    """Adds up the time for which this thread was blocked, as opposed to running or preempted."""

    def __init__(self) -> None:
        self.total_us = 0
        self._blocks, self._off_cpu_s = _thread_waits()
        self.check_at = perf_counter() + CHECK_S

    def waited_us(self) -> int:
        blocks, off_cpu_s = _thread_waits()
        if blocks > self._blocks and off_cpu_s - self._off_cpu_s >= WAIT_S_MIN:
            self.total_us += int((off_cpu_s - self._off_cpu_s) * 1e6)
        self._blocks, self._off_cpu_s = blocks, off_cpu_s
        self.check_at = perf_counter() + CHECK_S
        return self.total_us


def _thread_waits() -> tuple[int, float]:
    """Return how often this thread has blocked, and a clock that stops while it runs."""
    return thread_sleeps(), perf_counter() - thread_time()
