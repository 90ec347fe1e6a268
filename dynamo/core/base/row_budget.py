"""Limits the rows that a background job handles in one step, by number and by size.

A step holds its writes in memory until it commits, and the node responds to nothing meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterator

from dynamo.core.base.store import Row, Store

STEP_BYTES = 4 << 20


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
        for key, record in self._store.scan(space, start, end, self._rows):
            self.spend(len(record), 1)
            yield key, record
            if self.is_spent:
                return
