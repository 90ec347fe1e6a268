"""Returns the free pages of a SQLite database to the file system.

SQLite has one writer, so the work is done in short steps between those of the node. Each step moves
pages from the end of the file into free ones, which needs no space beyond the write-ahead log.

SQLite searches its whole free list for each page that it removes, which would make the total time
quadratic. A compaction therefore keeps that list short. It fills the surplus free pages with the
rows of a padding table, and deletes those rows again as the list drains. The time is then
proportional to the amount that is returned. New data reuses the space as the steps release it.

Scattered deletes leave pages partly filled, and new rows go only to the end of the table. On a full
disk, or if that would return much space, a compaction therefore first moves the remaining rows
there, which frees their pages.

Parts of deleted values remain in free pages, and in pages from which SQLite has moved rows. A
compaction that *erases* therefore returns the free pages first, so that no row reuses one, and then
moves every row and fills its pages with zeros. Doing that in each delete would write the whole
value to the log again, which a full disk may have no room for.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from math import inf

from dynamo.storage.sqlite import database

STEP_S = 0.01
PAGES_PER_TRANSACTION = 64
# Padding is added above the maximum length of the free list, and deleted below the minimum.
FREE_PAGES_MIN = 1_024
FREE_PAGES_MAX = 2_048
ROWS_PER_TRANSACTION = 64
# Rows are moved if less than this share of the ids in their range is still in use.
DENSITY_MIN = 0.9
ANY_DENSITY = inf  # a row that has shrunk in place leaves no gap in the ids
MOVED_BYTES_MAX = 16 << 10  # a larger value is mostly in full pages of its own
BYTES_PER_TRANSACTION = ROWS_PER_TRANSACTION * MOVED_BYTES_MAX

_ADD_PADDING = f"""
    CREATE TABLE IF NOT EXISTS padding (zeros BLOB);
    INSERT INTO padding VALUES (zeroblob({PAGES_PER_TRANSACTION * database.PAGE_BYTES}));
"""
_NEXT_ROWS = f"""
    SELECT id, length(value) FROM rows
    WHERE id >= ? AND id < ? ORDER BY id LIMIT {ROWS_PER_TRANSACTION}
"""
_DELETE_PADDING = "DELETE FROM padding WHERE rowid = (SELECT max(rowid) FROM padding)"

Step = Callable[[sqlite3.Connection], None]


class Vacuum:
    """One compaction, which `advance` performs. If it fails, `error` says why."""

    def __init__(
        self,
        run: Callable[[Step], str],
        is_log_full: Callable[[], bool],
        density_min: float,
        erase: bool,
    ) -> None:
        """`run` calls a step with the store's connection, and returns an error text or "".

        Rows are moved where the density of their ids is below `density_min`.
        """
        self.error = ""
        self.running = True
        self._run = run
        self._is_log_full = is_log_full
        self._density_min = ANY_DENSITY if erase else density_min
        self._may_move = not erase
        self._erase = erase
        self._moved_bytes_max = inf if erase else MOVED_BYTES_MAX
        self._unpacked = range(1 << 62 if self._density_min else 0)  # the ids to be examined

    def advance(self, extra_s: float = 0) -> None:
        """Free pages for about `STEP_S` and `extra_s`."""
        if self.running:
            self.error = self._run(partial(self._step, extra_s))
            self.running = self.running and not self.error

    def _step(self, extra_s: float, connection: sqlite3.Connection) -> None:
        until_s = time.monotonic() + STEP_S + extra_s
        while not self._is_log_full() or _truncate_files(connection):
            if self._unpacked and self._may_move:
                with _zeroing(connection) if self._erase else nullcontext():
                    self._unpacked = self._repack(connection, self._unpacked)
            elif not _free_pages(connection):
                self._may_move = True
                if not self._unpacked:
                    self.running = not _truncate_files(connection)
                    return
            if time.monotonic() >= until_s:
                return

    def _repack(self, connection: sqlite3.Connection, ids: range) -> range:
        """Move the first rows in `ids` to the table's end if they are sparse. Return the rest."""
        connection.execute("BEGIN IMMEDIATE")
        last = connection.execute("SELECT max(id) FROM rows").fetchone()[0] or 0
        stop = min(ids.stop, last + 1)
        rows, moved, moved_bytes = [], [], 0
        for number, size in connection.execute(_NEXT_ROWS, (ids.start, stop)).fetchall():
            rows.append(number)
            if size <= self._moved_bytes_max:
                moved.append(number)
                if (moved_bytes := moved_bytes + size) >= BYTES_PER_TRANSACTION:
                    break
        if rows and len(rows) < self._density_min * (rows[-1] - rows[0] + 1):
            connection.executemany(
                "UPDATE rows SET id = ? WHERE id = ?", enumerate(moved, last + 1)
            )
        connection.execute("COMMIT")
        return range(rows[-1] + 1 if rows else stop, stop)


@contextmanager
def _zeroing(connection: sqlite3.Connection) -> Iterator[None]:
    """Overwrite the pages that are freed within the block."""
    connection.execute("PRAGMA secure_delete = ON").fetchall()
    try:
        yield
    finally:
        connection.execute("PRAGMA secure_delete = FAST").fetchall()


def drop_padding(connection: sqlite3.Connection) -> None:
    """Free the padding of an interrupted compaction. On a full disk, the next one does that."""
    try:
        connection.execute("DROP TABLE IF EXISTS padding")
    except sqlite3.Error as error:
        if not database.is_disk_full(error):
            raise


def _free_pages(connection: sqlite3.Connection) -> bool:
    """Run the next transaction of a compaction. Returns False if there is none."""
    free = connection.execute("PRAGMA freelist_count").fetchone()[0]
    if free > FREE_PAGES_MAX:
        connection.executescript(_ADD_PADDING)
    elif free < FREE_PAGES_MIN and _has_padding(connection):
        if not connection.execute(_DELETE_PADDING).rowcount:
            connection.execute("DROP TABLE padding")
    elif free:
        connection.executescript(f"PRAGMA incremental_vacuum({PAGES_PER_TRANSACTION})")
    else:
        return False
    return True


def _has_padding(connection: sqlite3.Connection) -> bool:
    return bool(connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'padding'").fetchall())


def _truncate_files(connection: sqlite3.Connection) -> bool:
    """Empty the log and truncate the database. Returns False while a snapshot prevents that."""
    is_blocked = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()[0][0]
    return not is_blocked
