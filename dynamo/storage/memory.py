"""The in-memory store, for the simulator, caches and tests.

Each space is a dict. Every write records the previous value, so that `crash` can undo the open
batch. Keys are sorted lazily: inserts and deletes are listed in `_unsorted` and applied by the next
scan (a sorted insert costs 4 us, listing it 0.05 us).

Cost: put 0.3 us, get 0.2 us, scan 0.7 us per row.

The simulator injects faults through `crash`, `snapshot` and `restore` (disk rollback),
`corrupt_range` (an unreadable range), `disk_fails` (the next commit raises), `disk_full`,
`reserve_share` (what a full disk has left of its reserve), `disk_exhausted` (the reserve is used up
too) and `unclean`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple, NoReturn

from sortedcontainers import SortedList

from dynamo.core.base import spaces
from dynamo.core.base.store import Loader
from dynamo.storage.contract import (
    PAGE_BYTES,
    Page,
    Row,
    StoreError,
    StoreFailed,
    check_range,
    pages,
)

Rows = dict[bytes, bytes]
Change = tuple[int, bytes, bytes | None]  # space, key, previous value
Loss = tuple[int, bytes, bytes | None]  # space, start, end

# `_unsorted` is discarded, forcing a full sort, once it outnumbers the rows by this many. Otherwise
# it would grow forever in a space that is never scanned, such as put ids, which are deleted after
# 20 s.
UNSORTED_SLACK = 1024


class CorruptRange(NamedTuple):
    """An unreadable range and the rows it contained. Later writes are not affected."""

    loss: Loss
    rows: Rows


class MemoryStore:
    durability = "memory"
    engine = "memory"
    has_range_tombstones = False
    is_format_raised = False
    slow_syncs = False
    slow_reads = False
    loader: Loader | None = None

    def __init__(self) -> None:
        self.unclean = False
        self.may_have_lost_unsynced = False
        self.undeleted = False
        self.fresh = True
        self.disk_full = False
        self.reserve_share = 1.0
        self.disk_exhausted = False
        self.disk_fails = False
        self._open = True
        self._failed = False
        self._used = False  # a batch with rows was committed
        self._undo: list[Change] = []
        self._corrupt_ranges: list[CorruptRange] = []  # not detected yet
        self._losses: list[Loss] = []  # detected, and not yet reported and committed
        self._reported = 0  # how many of these the current listener has received
        self._listener: Callable[[int, bytes, bytes | None], None] | None = None
        self._load([{} for _ in spaces.ALL])

    def _load(self, rows: list[Rows]) -> None:
        self._rows = rows
        self._unsorted: list[dict[bytes, None]] = [{} for _ in rows]
        self._sorted: list[SortedList | None] = [None for _ in rows]

    def _raise_closed(self) -> NoReturn:
        if self._failed:
            raise StoreFailed("the store stopped after a failed commit: restart the node")
        raise StoreError("this store is closed")

    def get(self, space: int, key: bytes) -> bytes | None:
        if not self._open:
            self._raise_closed()
        value = self._rows[space].get(key)
        if self._corrupt_ranges and self._detect_corruption(space, key, value):
            return None
        return value

    def get_many(self, space: int, keys: list[bytes]) -> list[bytes | None]:
        return [self.get(space, key) for key in keys]

    def put(self, space: int, key: bytes, value: bytes) -> None:
        if not self._open:
            self._raise_closed()
        assert type(key) is bytes, "keys are bytes"
        assert type(value) is bytes, "values are bytes"
        rows = self._rows[space]
        old = rows.get(key)
        self._undo.append((space, key, old))
        if old is None:
            self._unsorted[space][key] = None
        rows[key] = value

    def put_many(self, space: int, rows: Rows) -> None:
        for key, value in rows.items():
            self.put(space, key, value)

    def delete(self, space: int, key: bytes) -> None:
        if not self._open:
            self._raise_closed()
        old = self._rows[space].pop(key, None)
        if old is not None:
            self._undo.append((space, key, old))
            self._record_removal(space, key)

    def _record_removal(self, space: int, key: bytes) -> None:
        unsorted = self._unsorted[space]
        unsorted[key] = None
        if len(unsorted) > len(self._rows[space]) + UNSORTED_SLACK:
            unsorted.clear()
            self._sorted[space] = None

    def delete_range(self, space: int, start: bytes, end: bytes | None) -> None:
        if not self._open:
            self._raise_closed()
        if check_range(start, end):
            for key in list(self._keys(space).irange(start, end, inclusive=(True, False))):
                self.delete(space, key)

    def scan(
        self,
        space: int,
        start: bytes = b"",
        end: bytes | None = None,
        limit: int | None = None,
    ) -> Iterator[Row]:
        if not self._open:
            self._raise_closed()
        return pages(partial(self._page, space, end), start, limit)

    def keys(self, space: int, start: bytes, end: bytes, limit: int) -> list[bytes]:
        return [key for key, _ in self.scan(space, start, end, limit)]

    def scan_reverse(
        self, space: int, start: bytes, end: bytes, limit: int | None = None
    ) -> Iterator[Row]:
        if not self._open:
            self._raise_closed()
        return pages(partial(self._page_reverse, space, start), end, limit)

    def _page_reverse(self, space: int, start: bytes, end: bytes, rows_max: int) -> Page:
        return self._page(space, end, start, rows_max, True)

    def _page(
        self, space: int, end: bytes | None, start: bytes, rows_max: int, reverse: bool = False
    ) -> Page:
        if not self._open:
            self._raise_closed()
        page: list[Row] = []
        if not check_range(start, end):
            return page, None
        rows, size = self._rows[space], 0
        for key in self._keys(space).irange(start, end, inclusive=(True, False), reverse=reverse):
            value = rows[key]
            if self._corrupt_ranges and self._detect_corruption(space, key, value):
                return self._page(space, end, start, rows_max, reverse)
            page.append((key, value))
            size += len(key) + len(value)
            if len(page) >= rows_max or size >= PAGE_BYTES:
                return page, key if reverse else key + b"\0"
        return page, None

    def _keys(self, space: int) -> SortedList:
        """Return the sorted keys of `space`, after applying the pending inserts and deletes."""
        rows, unsorted, keys = self._rows[space], self._unsorted[space], self._sorted[space]
        if keys is None or len(unsorted) * 4 > len(rows):
            keys = self._sorted[space] = SortedList(rows)
        else:
            for key in unsorted:
                if key not in rows:
                    keys.discard(key)
                elif key not in keys:
                    keys.add(key)
        unsorted.clear()
        return keys

    def unsynced_keys(self) -> list[bytes] | None:
        return None

    def write(self) -> bool:
        return False

    def commit(self, sync: bool = False) -> None:
        if not self._open:
            self._raise_closed()
        if self.disk_fails:
            self._failed, self._open = True, False
            self._raise_closed()
        self._commit_batch()

    def _commit_batch(self) -> None:
        """Make the open batch durable, including the node's response to reported losses."""
        if self._undo:
            self._undo.clear()
            self._used = True
        del self._losses[: self._reported]
        self._reported = 0

    def report_losses(self, listener: Callable[[int, bytes, bytes | None], None]) -> None:
        self._listener = listener
        self._report_new_losses()

    def _report_new_losses(self) -> None:
        while self._listener is not None and self._reported < len(self._losses):
            self._reported += 1
            self._listener(*self._losses[self._reported - 1])

    def checkpoint(self, path: Path) -> None:
        raise StoreError("this node keeps nothing on disk, so there is nothing to copy")

    def has_write_backlog(self) -> bool:
        return False

    def raise_format(self) -> None:
        self.is_format_raised = True

    def has_free_space(self) -> bool:
        return not (self.disk_full or self.disk_exhausted)

    def reserve_left(self) -> float:
        return 0.0 if self.disk_exhausted else self.reserve_share

    def can_write(self) -> bool:
        return not self.disk_exhausted

    def check_files(self) -> None:
        """Do nothing: this store has no files."""

    def directory_error(self) -> str:
        return ""

    def close(self, clean: bool = True) -> None:
        if self._open and clean:
            self._reported = 0  # the node cannot have handled these losses in this commit
            self.commit()
        self._open = False

    # --- For the simulator ---------------------------------------------------------------------

    def crash(self) -> None:
        """Simulate a process crash and restart, which drops the open batch.

        This also reopens the store after `close` or a failed commit.
        """
        self._roll_back(self._rows)
        for space, key, _ in self._undo:
            self._unsorted[space][key] = None
        self._undo.clear()
        self._reopen()

    def corrupt_range(self, space: int, start: bytes, end: bytes | None) -> None:
        """Make the current rows in a range unreadable. The next access detects it."""
        committed = self.snapshot()[space]
        rows = {
            key: value
            for key, value in committed.items()
            if start <= key and (end is None or key < end)
        }
        self._corrupt_ranges.append(CorruptRange((space, start, end), rows))

    def _detect_corruption(self, space: int, key: bytes, value: bytes | None) -> bool:
        """Return whether this row is unreadable. If so, drop its whole range and report the loss.

        Values are compared by identity, because a rewritten row is stored elsewhere.
        """
        for corrupt in self._corrupt_ranges:
            if corrupt.loss[0] == space and value is not None and corrupt.rows.get(key) is value:
                self._drop_corrupt(corrupt)
                return True
        return False

    def compact(self) -> None:
        """Simulate a background compaction, which detects all corruption."""
        for corrupt in self._corrupt_ranges[:]:
            self._drop_corrupt(corrupt)

    def _drop_corrupt(self, corrupt: CorruptRange) -> None:
        """Drop the unreadable rows, and report the loss."""
        self._corrupt_ranges.remove(corrupt)
        space = corrupt.loss[0]
        for key, value in corrupt.rows.items():
            if self._rows[space].get(key) is value:
                del self._rows[space][key]
                self._record_removal(space, key)
        self._drop_from_undo(self._undo, corrupt)
        self._losses.append(corrupt.loss)
        self._report_new_losses()

    @staticmethod
    def _drop_from_undo(changes: list[Change], corrupt: CorruptRange) -> None:
        """Make sure that undoing these changes does not restore an unreadable row."""
        for at, (space, key, old) in enumerate(changes):
            if space == corrupt.loss[0] and old is not None and corrupt.rows.get(key) is old:
                changes[at] = (space, key, None)

    def snapshot(self) -> list[Rows]:
        """A copy of what is committed, for `restore`; the values are shared, not copied."""
        copy = [rows.copy() for rows in self._rows]
        self._roll_back(copy)
        return copy

    def restore(self, snapshot: list[Rows]) -> None:
        """Roll the store back to a snapshot, which remains reusable."""
        self._undo.clear()
        self._corrupt_ranges.clear()
        self._losses.clear()
        self._load([rows.copy() for rows in snapshot])
        self._used = any(snapshot)
        self._reopen()

    def _reopen(self) -> None:
        self._open, self._failed, self.fresh = True, False, not self._used
        self._listener, self._reported = None, 0

    def _roll_back(self, rows: list[Rows]) -> None:
        for space, key, old in reversed(self._undo):
            if old is None:
                rows[space].pop(key, None)
            else:
                rows[space][key] = old
