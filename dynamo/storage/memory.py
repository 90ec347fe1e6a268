"""The in-memory store, for the simulator, caches and tests.

Each space is a dict. Every write records the previous value, so that `crash` can undo the open
batch. Keys are sorted lazily: inserts and deletes are listed in `moved` and applied by the next
scan (a sorted insert costs 4 us, listing it 0.05 us).

Cost: put 0.3 us, get 0.2 us, scan 0.7 us per row.

The simulator injects faults through `crash`, `snapshot` and `restore` (disk rollback), `damage` (an
unreadable range), `disk_fails` (the next commit raises), `disk_full` and `unclean`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple, NoReturn

from sortedcontainers import SortedList

from dynamo.core.base import spaces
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

# `moved` is discarded, forcing a full sort, once it outnumbers the rows by this many. Otherwise it
# would grow forever in a space that is never scanned, such as put ids, which are deleted after 20
# s.
MOVED_SLACK = 1024


class Damage(NamedTuple):
    """An unreadable range and the rows it contained. Later writes are not affected."""

    loss: Loss
    rows: Rows


class MemoryStore:
    durability = "memory"

    def __init__(self) -> None:
        self.unclean = False
        self.may_have_lost_unsynced = False
        self.undeleted = False
        self.fresh = True
        self.disk_full = False
        self.disk_fails = False
        self._open = True
        self._failed = False
        self._used = False  # a batch with rows was committed
        self._undo: list[Change] = []
        self._damaged: list[Damage] = []  # not detected yet
        self._losses: list[Loss] = []  # detected, and not yet reported and committed
        self._told = 0  # how many of these the current listener has received
        self._hear: Callable[[int, bytes, bytes | None], None] | None = None
        self._load([{} for _ in spaces.ALL])

    def _load(self, rows: list[Rows]) -> None:
        self._rows = rows
        self._moved: list[dict[bytes, None]] = [{} for _ in rows]
        self._sorted: list[SortedList | None] = [None for _ in rows]

    def _refuse(self) -> NoReturn:
        if self._failed:
            raise StoreFailed("the store stopped after a failed commit: restart the node")
        raise StoreError("this store is closed")

    def get(self, space: int, key: bytes) -> bytes | None:
        if not self._open:
            self._refuse()
        value = self._rows[space].get(key)
        if self._damaged and self._meets(space, key, value):
            return None
        return value

    def put(self, space: int, key: bytes, value: bytes) -> None:
        if not self._open:
            self._refuse()
        assert type(key) is bytes, "keys are bytes"
        assert type(value) is bytes, "values are bytes"
        rows = self._rows[space]
        old = rows.get(key)
        self._undo.append((space, key, old))
        if old is None:
            self._moved[space][key] = None
        rows[key] = value

    def delete(self, space: int, key: bytes) -> None:
        if not self._open:
            self._refuse()
        old = self._rows[space].pop(key, None)
        if old is not None:
            self._undo.append((space, key, old))
            self._note_gone(space, key)

    def _note_gone(self, space: int, key: bytes) -> None:
        moved = self._moved[space]
        moved[key] = None
        if len(moved) > len(self._rows[space]) + MOVED_SLACK:
            moved.clear()
            self._sorted[space] = None

    def delete_range(self, space: int, start: bytes, end: bytes | None) -> None:
        if not self._open:
            self._refuse()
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
            self._refuse()
        return pages(partial(self._page, space, end), start, limit)

    def scan_reverse(
        self, space: int, start: bytes, end: bytes, limit: int | None = None
    ) -> Iterator[Row]:
        if not self._open:
            self._refuse()
        return pages(partial(self._page_reverse, space, start), end, limit)

    def _page_reverse(self, space: int, start: bytes, end: bytes, rows_max: int) -> Page:
        return self._page(space, end, start, rows_max, True)

    def _page(
        self, space: int, end: bytes | None, start: bytes, rows_max: int, reverse: bool = False
    ) -> Page:
        if not self._open:
            self._refuse()
        page: list[Row] = []
        if not check_range(start, end):
            return page, None
        rows, size = self._rows[space], 0
        for key in self._keys(space).irange(start, end, inclusive=(True, False), reverse=reverse):
            value = rows[key]
            if self._damaged and self._meets(space, key, value):
                return self._page(space, end, start, rows_max, reverse)
            page.append((key, value))
            size += len(key) + len(value)
            if len(page) >= rows_max or size >= PAGE_BYTES:
                return page, key if reverse else key + b"\0"
        return page, None

    def _keys(self, space: int) -> SortedList:
        """Return the sorted keys of `space`, after applying the pending inserts and deletes."""
        rows, moved, keys = self._rows[space], self._moved[space], self._sorted[space]
        if keys is None or len(moved) * 4 > len(rows):
            keys = self._sorted[space] = SortedList(rows)
        else:
            for key in moved:
                if key not in rows:
                    keys.discard(key)
                elif key not in keys:
                    keys.add(key)
        moved.clear()
        return keys

    def write(self) -> bool:
        return False

    def commit(self, sync: bool = False) -> None:
        if not self._open:
            self._refuse()
        if self.disk_fails:
            self._failed, self._open = True, False
            self._refuse()
        self._keep()

    def _keep(self) -> None:
        """Make the open batch durable, including the node's response to reported losses."""
        if self._undo:
            self._undo.clear()
            self._used = True
        del self._losses[: self._told]
        self._told = 0

    def report_losses(self, listener: Callable[[int, bytes, bytes | None], None]) -> None:
        self._hear = listener
        self._tell_losses()

    def _tell_losses(self) -> None:
        while self._hear is not None and self._told < len(self._losses):
            self._told += 1
            self._hear(*self._losses[self._told - 1])

    def checkpoint(self, path: Path) -> None:
        raise StoreError("this node keeps nothing on disk, so there is nothing to copy")

    def has_free_space(self) -> bool:
        return not self.disk_full

    def directory_error(self) -> str:
        return ""

    def close(self, clean: bool = True) -> None:
        if self._open and clean:
            self._told = 0  # the node cannot have handled these losses in this commit
            self.commit()
        self._open = False

    # --- For the simulator ---------------------------------------------------------------------

    def crash(self) -> None:
        """Simulate a process crash and restart, which drops the open batch.

        This also reopens the store after `close` or a failed commit.
        """
        self._roll_back(self._rows)
        for space, key, _ in self._undo:
            self._moved[space][key] = None
        self._undo.clear()
        self._reopen()

    def damage(self, space: int, start: bytes, end: bytes | None) -> None:
        """Make the current rows in a range unreadable. The next access detects it."""
        committed = self.snapshot()[space]
        rows = {
            key: value
            for key, value in committed.items()
            if start <= key and (end is None or key < end)
        }
        self._damaged.append(Damage((space, start, end), rows))

    def _meets(self, space: int, key: bytes, value: bytes | None) -> bool:
        """Return whether this row is unreadable. If so, drop its whole range and report the loss.

        Values are compared by identity, because a rewritten row is stored elsewhere.
        """
        for damage in self._damaged:
            if damage.loss[0] == space and value is not None and damage.rows.get(key) is value:
                self._mend(damage)
                return True
        return False

    def compact(self) -> None:
        """Simulate a background compaction, which detects all corruption."""
        for damage in self._damaged[:]:
            self._mend(damage)

    def _mend(self, damage: Damage) -> None:
        """Drop the unreadable rows, and report the loss."""
        self._damaged.remove(damage)
        space = damage.loss[0]
        for key, value in damage.rows.items():
            if self._rows[space].get(key) is value:
                del self._rows[space][key]
                self._note_gone(space, key)
        self._forget_old(self._undo, damage)
        self._losses.append(damage.loss)
        self._tell_losses()

    @staticmethod
    def _forget_old(changes: list[Change], damage: Damage) -> None:
        """Make sure that undoing these changes does not restore an unreadable row."""
        for at, (space, key, old) in enumerate(changes):
            if space == damage.loss[0] and old is not None and damage.rows.get(key) is old:
                changes[at] = (space, key, None)

    def snapshot(self) -> list[Rows]:
        """A copy of what is committed, for `restore`; the values are shared, not copied."""
        copy = [rows.copy() for rows in self._rows]
        self._roll_back(copy)
        return copy

    def restore(self, snapshot: list[Rows]) -> None:
        """Roll the store back to a snapshot, which remains reusable."""
        self._undo.clear()
        self._damaged.clear()
        self._losses.clear()
        self._load([rows.copy() for rows in snapshot])
        self._used = any(snapshot)
        self._reopen()

    def _reopen(self) -> None:
        self._open, self._failed, self.fresh = True, False, not self._used
        self._hear, self._told = None, 0

    def _roll_back(self, rows: list[Rows]) -> None:
        for space, key, old in reversed(self._undo):
            if old is None:
                rows[space].pop(key, None)
            else:
                rows[space][key] = old
