"""Derives from the list of a RocksDB database's tables how much a compaction must rewrite."""

from __future__ import annotations

import time
from bisect import bisect_left, bisect_right
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

from rocksdict import Rdict

REUSE_S_PER_TABLE = 200e-6  # about 30 times as long as it takes to list one


class TableFile(NamedTuple):
    first_key: bytes
    last_key: bytes
    size: int


class Level:
    """The tables of one level above 0, which do not overlap."""

    def __init__(self, tables: list[TableFile]) -> None:
        self.tables = sorted(tables)
        self._offsets = [0, *accumulate(table.size for table in self.tables)]

    def bytes_between(self, first_key: bytes, last_key: bytes) -> int:
        """Return the size of the tables that overlap a key range."""
        start = bisect_left(self.tables, first_key, key=lambda table: table.last_key)
        end = bisect_right(self.tables, last_key, key=lambda table: table.first_key)
        return self._offsets[end] - self._offsets[start]


class Levels:
    """The tables of a database at one moment."""

    def __init__(self, database: Rdict) -> None:
        self._version = _version(database)
        files = database.live_files()
        self._reuse_until_s = time.monotonic() + len(files) * REUSE_S_PER_TABLE
        base = database.property_int_value("rocksdb.base-level") or 1
        by_level: dict[int, list[TableFile]] = {}
        for file in files:
            table = TableFile(file["start_key"] or b"", file["end_key"] or b"", file["size"])
            by_level.setdefault(file["level"], []).append(table)
        # A table at level 0 spans all keys, so it is merged with the whole base level.
        self._top_bytes = sum(x.size for level in (0, base) for x in by_level.get(level, ()))
        self._base = base
        self._levels = {x: Level(by_level[x]) for x in sorted(by_level) if x}

    def is_stale(self, database: Rdict) -> bool:
        """Whether the tables have changed, and it is time to list them again."""
        return time.monotonic() >= self._reuse_until_s and self._version != _version(database)

    @cached_property
    def job_bytes(self) -> int:
        """The input of the largest compaction job that RocksDB cannot divide.

        A table moves down one level at a time. RocksDB splits it when it enters an empty level, if
        it overlaps too much of the level below that.
        """
        empty, last = Level([]), max(self._levels, default=0)
        jobs = (
            table.size + self._levels.get(number + 1, empty).bytes_between(*table[:2])
            for number, level in self._levels.items()
            if number < last
            for table in level.tables
        )
        return max(self._top_bytes, max(jobs, default=0))

    def rewritten_bytes(self, start: bytes, end: bytes) -> int:
        """Return the size of the tables that the compaction of a key range rewrites."""
        lower = (level for number, level in self._levels.items() if number != self._base)
        return self._top_bytes + sum(level.bytes_between(start, end) for level in lower)

    def slice_end(self, start: bytes, end: bytes, size: int) -> bytes:
        """Return the key, at most `end`, before which the tables after `start` reach `size`."""
        tables = sorted(table for level in self._levels.values() for table in level.tables)
        for table in tables:
            if start < table.first_key < end:
                if size <= 0:
                    return table.first_key
                size -= table.size
        return end


def _version(database: Rdict) -> int | None:
    """Return a number that changes with the set of tables."""
    return database.property_int_value("rocksdb.current-super-version-number")
