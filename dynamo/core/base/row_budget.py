"""Limits the rows that a background job handles in one step, by number and by size.

A step holds its writes in memory until it commits, and the node responds to nothing meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby

from dynamo.core.base.store import Row, Store

STEP_BYTES = 4 << 20
RANGE_ROWS_MIN, RANGE_BYTES_MIN = 128, 1 << 20  # either is worth a range tombstone
BACKLOG_PAUSE_MS = 2_000


def rewrite_pause_ms(store: Store) -> int:
    """How long a job that rewrites whole partitions waits before its next step.

    At full speed, such a job can outrun the compactions, and RocksDB then delays every commit.
    """
    return BACKLOG_PAUSE_MS if store.has_write_backlog() else 1


class RowBudget:
    """What is left of one step's limits. The row that reaches a limit is still handled."""

    def __init__(self, store: Store, rows: int) -> None:
        self._store = store
        self._rows = rows
        self._bytes = STEP_BYTES

    @property
    def is_spent(self) -> bool:
        return self._rows <= 0 or self._bytes <= 0

    def spend(self, size: int, rows: int = 0) -> None:
        """Count work that did not pass through `scan`."""
        self._rows -= rows
        self._bytes -= size

    def scan(self, space: int, start: bytes = b"", end: bytes | None = None) -> Iterator[Row]:
        """Yield the first rows of a range. That was all of them unless the budget `is_spent`."""
        if self.is_spent:
            return
        sizes: dict[bytes, int] = {}
        for key, record in self._store.scan(space, start, end, self._rows):
            sizes[key] = len(record)
            self.spend(len(record), 1)
            yield key, record
            if self.is_spent:
                break
        if self._store.has_range_tombstones:
            self._mark_empty_ranges(space, sizes)

    def _mark_empty_ranges(self, space: int, sizes: dict[bytes, int]) -> None:
        """Delete the ranges that a job has emptied row by row, so that later scans skip them.

        Until a compaction, RocksDB otherwise reads every deleted row on its way to the next one.
        """
        store = self._store
        for is_deleted, run in groupby(sizes, lambda key: store.get(space, key) is None):
            keys = list(run)
            is_long = len(keys) >= RANGE_ROWS_MIN or sum(sizes[x] for x in keys) >= RANGE_BYTES_MIN
            start, end = keys[0], keys[-1] + b"\0"
            if is_deleted and is_long and not list(store.scan(space, start, end, 1)):
                store.delete_range(space, start, end)
