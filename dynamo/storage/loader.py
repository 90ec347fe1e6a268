"""Reads rows into an engine's cache in slices, and times the waits for the disk (`read_ahead`).

This runs in the event loop. A thread would not help: RocksDB's iterators hold the GIL while they
wait, and each SQLite connection has its own cache.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from time import perf_counter
from weakref import WeakSet

from dynamo.storage.contract import Row
from dynamo.storage.disk_waits import WaitStopwatch

CHECK_S = 0.0005  # how often a slice checks whether it has waited, which costs two system calls

Cursor = Generator[Row]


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
        stopwatch, check_at = WaitStopwatch(), perf_counter() + CHECK_S
        try:
            for _ in reads:
                if perf_counter() >= check_at:
                    if (waited_us := int(stopwatch.check() * 1e6)) > wait_us:
                        return False, waited_us
                    check_at = perf_counter() + CHECK_S
            return True, int(stopwatch.check() * 1e6)
        finally:
            if not self._keeps_cursors:
                self.close_cursors()

    def close_cursors(self) -> None:
        """Release the engine's resources. Unfinished iterators continue with new cursors."""
        self._closings += 1
        for cursor in list(self._cursors):
            cursor.close()
