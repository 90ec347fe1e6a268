"""Rows that threads have read from a slow disk, kept for the steps that need them.

Warming the engine's cache would not be enough. Each SQLite connection has its own, and RocksDB can
evict a block at once.

A thread only reads. If that fails, it keeps nothing, and the step meets the error in its own read.

Invariant
  S5  A prefetched row equals the row in the database. Each write replaces the kept row, and
      overrides a read that is in flight.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from functools import partial
from typing import Final

from dynamo.storage.read_speed import ReadSpeed
from dynamo.storage.thread_pool import THREADS_MAX, ThreadPool

# Further reads wait here. That bounds the rows that arrive at once, and `ThreadPool.wait`.
SUBMITTED_MAX = 2 * THREADS_MAX
ROW_OVERHEAD_BYTES = 160


class Uncached(Enum):
    """The type of `UNCACHED`."""

    UNCACHED = 0


UNCACHED: Final = Uncached.UNCACHED  # instead of a value or None: only the disk can tell


class PrefetchedRows:
    """A cache of committed rows by on-disk key. None stands for a row that does not exist."""

    def __init__(
        self,
        readers: ThreadPool,
        read: Callable[[bytes], bytes | None],
        speed: ReadSpeed,
        bytes_max: int,
    ) -> None:
        """`read` runs in the threads of `readers`."""
        self._readers = readers
        self._read = read
        self._speed = speed
        self._bytes_max = bytes_max
        self._rows: OrderedDict[bytes, bytes | None] = OrderedDict()  # the oldest use first
        self._bytes = 0
        self._callbacks: dict[bytes, list[Callable[[], None]]] = {}  # of each requested key
        self._queued: OrderedDict[bytes, None] = OrderedDict()
        self._reading: dict[bytes, bool] = {}  # key -> whether the result will still be valid
        self.is_used = False  # if so, it must be told about each write
        self.reads = 0  # by threads, since the store was opened

    def get(self, key: bytes) -> bytes | Uncached | None:
        value = self._rows.get(key, UNCACHED)
        if value is not UNCACHED:
            self._rows.move_to_end(key)
        return value

    def keep(self, key: bytes, value: bytes | None) -> None:
        """Add or replace a row. The cache can exceed its size until the next `trim`."""
        self._drop(key)
        self._rows[key] = value
        self._bytes += _size(key, value)
        self.is_used = True

    def evict(self) -> None:
        """Shrink the prefetched rows to their limit, or drop them all once reads are fast."""
        self._speed.expire()
        if self._speed.is_slow:
            self.trim()
        else:
            self.clear()

    def trim(self) -> None:
        """Evict the least recently used rows. Call this once a step has used the latest ones."""
        while self._bytes > self._bytes_max:
            self._drop(next(iter(self._rows)))

    def _drop(self, key: bytes) -> None:
        if (value := self._rows.pop(key, UNCACHED)) is not UNCACHED:
            self._bytes -= _size(key, value)

    def clear(self) -> None:
        """Forget all rows, and the results of the reads in flight."""
        self._rows.clear()
        self._bytes = 0
        self._reading = dict.fromkeys(self._reading, False)
        self.is_used = False

    def on_write(
        self, deleted: Sequence[tuple[bytes, bytes]], changes: Mapping[bytes, bytes | None]
    ) -> None:
        """Follow a batch that the database has applied (S5)."""
        rows, reading = self._rows, self._reading
        for start, end in deleted:
            for key in [key for key in (*rows, *reading) if start <= key < end]:
                self._replace(key, None)
        for key, value in changes.items():
            if key in rows or key in reading:
                self._replace(key, value)

    def _replace(self, key: bytes, value: bytes | None) -> None:
        self.keep(key, value)
        if key in self._reading:
            self._reading[key] = False

    def prefetch(
        self, key: bytes, read_now: Callable[[bytes], bytes | None], done: Callable[[], None]
    ) -> bool:
        """Call `load` and return True, unless it is time to test the speed with `read_now`."""
        if self._speed.is_test_due():
            self.keep(key, self._speed.test(read_now, key))
            return False
        self.load(key, done)
        return True

    def load(self, key: bytes, done: Callable[[], None]) -> None:
        """Read a row in a thread. `ThreadPool.finish` calls `done`, even if the read has failed."""
        if key not in self._callbacks:
            self._queued[key] = None
        self._callbacks.setdefault(key, []).append(done)
        self._submit()

    def _submit(self) -> None:
        while self._queued and len(self._reading) < SUBMITTED_MAX:
            key, _ = self._queued.popitem(last=False)
            self._reading[key] = self.is_used = True
            self.reads += 1
            self._readers.submit(partial(self._read, key), partial(self._on_read, key))

    def _on_read(self, key: bytes, result: bytes | Exception | None) -> None:
        if self._reading.pop(key) and not isinstance(result, Exception):
            self.keep(key, result)
        self._submit()
        for done in self._callbacks.pop(key):
            done()


def _size(key: bytes, value: bytes | None) -> int:
    return ROW_OVERHEAD_BYTES + len(key) + len(value or b"")
