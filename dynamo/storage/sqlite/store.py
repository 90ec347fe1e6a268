"""The store in a SQLite database, with one transaction per batch.

SQLite appends a transaction to its write-ahead log without waiting for the disk. The store syncs
that file itself, which lets `write` and `commit` be separate steps. SQLite syncs both files when it
copies the log into the database.

A transaction is always open, because starting one for each read would cost two system calls.
If another program has written since it began, as ANALYZE, VACUUM and Litestream do, the next write
starts a new one, and waits for that program if necessary.

Corruption is not repaired. It stops the store with StoreCorrupt, and opening the store again raises
StoreDamaged. The server can then `quarantine` the files and start with an empty store.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

from dynamo.osutil.fsync import sync, sync_data
from dynamo.storage.contract import (
    Page,
    StoreCorrupt,
    StoreError,
    StoreFailed,
    check_range,
)
from dynamo.storage.disk_format import PREFIX, Changes, KeyRange, upper_bound
from dynamo.storage.disk_store import DiskStore
from dynamo.storage.engines import SQLITE, SQLITE_FILE, record_engine
from dynamo.storage.failures import SPARE_BYTES
from dynamo.storage.loader import Cursor
from dynamo.storage.locking import LOCK_FILE, locked, prepare_directory
from dynamo.storage.lost_log import IN_USE, NEEDS_SPACE, SAVED, UNREADABLE, LostLog
from dynamo.storage.space_policy import BALLAST_BYTES
from dynamo.storage.sqlite import corruption, database
from dynamo.storage.sqlite.compaction import ANY_DENSITY, DENSITY_MIN, Vacuum, drop_padding
from dynamo.storage.sqlite.connections import ReadConnections
from dynamo.storage.sqlite.database import COUNTER_FILE, COUNTER_KEY, LOG_FILE
from dynamo.storage.sqlite.log_check import SqliteLogCheck
from dynamo.storage.sqlite.snapshot import Snapshot

# The size at which the log is copied into the database. The share keeps the log, and the growth of
# the database that it causes, within the reserve of a small disk.
LOG_BYTES = 16 << 20
LOG_SHARE = 0.01
# A compaction moves all rows if this share of the database is unused space in partly filled pages.
SCATTERED_SHARE, SCATTERED_SHARE_IF_FULL = 0.2, 0.01
BUSY_MS_MAX = 60_000  # how long a write waits for another program's transaction

_ERRORS = (*database.ERRORS, OSError)

log = logging.getLogger("dynamo.storage")


class SqliteStore(DiskStore):
    """A store in a SQLite database."""

    engine = SQLITE
    database_file = SQLITE_FILE
    log_pattern = LOG_FILE
    fixed_files = (LOCK_FILE, SQLITE_FILE)

    # --- Opening ---------------------------------------------------------------------------------

    def _open_database(self) -> None:
        prepare_directory(self._path)
        self._compaction: Vacuum | None = None
        self._scattered_bytes = 0  # obsolete bytes that compactions left in partly filled pages
        self._is_full = False  # if so, a tombstone must not take new space beside its value
        self._checkpoint_error = ""  # set while the log cannot be copied into the database
        try:
            with ExitStack() as resources:
                resources.enter_context(locked(self._path, exclusive=True))
                corruption.check_directory(self._path)
                record_engine(self._path, SQLITE)
                self._log_files = resources.enter_context(ExitStack())  # closed after SQLite
                self._db = database.open_read_write(self._path, self._cache_bytes)
                resources.callback(self._db.close)
                self._connections = resources.enter_context(closing(ReadConnections(self._path)))
                self._open_log()
                resources.callback(self._close_if_log_is_truncated)
                self._start_log()
                drop_padding(self._db)
                self._db.execute("BEGIN")
                self._counter_file = self._open_file(resources, COUNTER_FILE)
                self._commits = database.stored_commits(self._db)
                self._resources = resources.pop_all()
        except _ERRORS as error:
            raise self._opening_error(error) from error

    def _open_log(self) -> None:
        database.has_table(self._db)  # the first read creates the log and its index
        self._log_check = self._log_files.enter_context(closing(SqliteLogCheck(self._path)))
        self._log_file = self._log_check.log_descriptor

    def _start_log(self) -> None:
        # After a failed sync, parts of the log may exist only in the kernel's cache (S3). Copying
        # the log into the database writes them again.
        self._log_bytes_max = min(LOG_BYTES, int(shutil.disk_usage(self._path).total * LOG_SHARE))
        self._checkpoint("TRUNCATE")
        self._db.executescript(
            f"""
            PRAGMA wal_autocheckpoint = 0;
            PRAGMA journal_size_limit = {self._log_bytes_max};
            PRAGMA busy_timeout = 0;
            """
        )

    def _open_file(self, resources: ExitStack, name: str) -> int:
        descriptor = os.open(self._path / name, os.O_WRONLY | os.O_CREAT, 0o644)
        resources.callback(os.close, descriptor)
        return descriptor

    def _opening_error(self, error: Exception) -> StoreError:
        if database.is_corruption(error):
            return corruption.damaged_error(self._path, error)
        why = database.describe(error)
        return StoreError(f"cannot open the data directory {self._path}: {why}")

    def _begin_run(self, cluster: str, node: str) -> None:
        try:
            super()._begin_run(cluster, node)
        except StoreCorrupt as error:
            raise corruption.damaged_error(self._path, error.__cause__ or error) from error
        sync_data(self._counter_file)
        sync(self._path)

    def _is_empty(self) -> bool:
        return self._db.execute("SELECT 1 FROM rows LIMIT 1").fetchone() is None

    # --- Rows ------------------------------------------------------------------------------------

    def _read(self, key: bytes) -> bytes | None:
        try:
            return database.read_value(self._db, key)
        except _ERRORS as error:
            raise self._stop("a read", error) from error

    def _read_in_thread(self, key: bytes) -> bytes | None:
        with self._connections.borrow() as connection:
            return database.read_value(connection, key)

    def _page_reverse(self, space: int, start: bytes, end: bytes, rows_max: int) -> Page:
        return self._page(space, end, start, rows_max, reverse=True)

    def _page(
        self, space: int, end: bytes | None, start: bytes, rows_max: int, reverse: bool = False
    ) -> Page:
        if not self._open:
            self._raise_closed()
        if not check_range(start, end):
            return [], None
        rows = database.read_rows(self._db, PREFIX[space] + start, upper_bound(space, end), reverse)
        try:
            with closing(rows):
                return self._buffer.merge(space, start, end, rows, rows_max, reverse)
        except _ERRORS as error:
            raise self._stop("a read", error) from error

    def _cursor(
        self, space: int, start: bytes, end: bytes | None, expected: int, reverse: bool
    ) -> Cursor:
        if not self._open:
            self._raise_closed()
        low, high = PREFIX[space] + start, upper_bound(space, end)
        try:
            yield from database.read_rows(self._db, low, high, reverse)
        except _ERRORS as error:
            raise self._stop("a read", error) from error

    def _first_keys(self, space: int, start: bytes, end: bytes, limit: int) -> list[bytes]:
        try:
            return database.read_keys(
                self._db, PREFIX[space] + start, upper_bound(space, end), limit
            )
        except _ERRORS as error:
            raise self._stop("a read", error) from error

    # --- Batches ---------------------------------------------------------------------------------

    def _apply(self, deleted: Sequence[KeyRange], changes: Changes, sync: bool) -> None:
        counter = database.encode_counter(self._commits + 1)
        database.write_rows(self._db, deleted, {**changes, COUNTER_KEY: counter}, self._is_full)
        self._db.execute("COMMIT")
        self._commits += 1
        if sync:
            self._sync_log()
        if self._is_log_full() or self._reserve.is_exhausted:  # the log's space can then be reused
            self._copy_log()
        self._db.execute("BEGIN")

    def _copy_log(self) -> None:
        """Copy the log into the database. SQLite's automatic checkpoints would hide a failure."""
        self.readers.wait()  # with overlapping reads, SQLite could never reuse the log
        try:
            self._checkpoint("PASSIVE")
        except sqlite3.Error as error:
            raise self._stop("a checkpoint", error) from error

    def _checkpoint(self, mode: str) -> None:
        """Run a checkpoint. If the disk is too full for it, `check_files` tries again."""
        if self._log_check.has_lost_frames():
            return
        if self._reserve.is_exhausted and not self._fits_checkpoint():
            self._checkpoint_error = os.strerror(errno.ENOSPC)
            return
        try:
            self._db.execute(f"PRAGMA wal_checkpoint({mode})").fetchall()
        except sqlite3.Error as error:
            if not database.is_disk_full(error):
                raise
            if not self._checkpoint_error:
                log.error("a checkpoint failed because the disk is full: rejecting new values")
            self._checkpoint_error = database.describe(error)
        else:
            self._checkpoint_error = ""

    def _fits_checkpoint(self) -> bool:
        """Whether the database can take the log's pages without the space of the ballast."""
        return self._deferred_bytes() <= max(0, shutil.disk_usage(self._path).free - BALLAST_BYTES)

    def _deferred_bytes(self) -> int:
        try:
            pages: int = self._db.execute("PRAGMA page_count").fetchall()[0][0]
            return max(0, pages * database.PAGE_BYTES - (self._path / SQLITE_FILE).stat().st_size)
        except FileNotFoundError:
            return 0  # see `check_files`
        except _ERRORS as error:
            raise self._stop("a read", error) from error

    def _log_sync(self) -> Callable[[], None]:
        return partial(self._flush_log, self._commits)

    def _flush_log(self, commits: int) -> None:
        sync_data(self._log_file)
        os.pwrite(self._counter_file, database.encode_counter(commits), 0)

    def _log_position(self) -> int:
        return self._commits

    def _find_lost_log(self) -> LostLog | None:
        return self._log_check.find_loss()

    def _replace_log(self) -> str:
        """Copy the log, which SQLite still has open, into the database, and create a new one."""
        try:
            if self._log_check.has_lost_frames():
                return UNREADABLE
            self._db.rollback()
            self._copy_log()
            state = NEEDS_SPACE if self._checkpoint_error else self._recreate_log()
            self._db.execute("BEGIN")
        except _ERRORS as error:
            raise self._stop("a checkpoint", error) from error
        return state

    def _recreate_log(self) -> str:
        if shutil.disk_usage(self._path).free < SPARE_BYTES:
            return NEEDS_SPACE
        self._connections.close()
        try:  # this fails while any other connection could still use the old log
            self._db.execute("PRAGMA journal_mode = DELETE").fetchall()
        except sqlite3.Error as error:
            if database.is_busy(error):
                return IN_USE
            raise
        self._log_files.close()
        self._db.executescript(f"PRAGMA busy_timeout = {BUSY_MS_MAX}; PRAGMA journal_mode = WAL")
        self._open_log()
        self._start_log()
        sync(self._path)
        return SAVED

    def _persist(self, what: str, write: Callable[[], None]) -> None:
        try:
            try:
                write()
            except sqlite3.Error as error:
                if database.is_busy(error):
                    self._await_other_writer()
                # A failed append does not endanger acknowledged writes, unlike a failed sync.
                elif database.is_disk_full(error) and self._reserve.make_room(0):
                    self._restart_transaction()
                else:
                    raise
                write()
        except _ERRORS as error:
            raise self._stop(what, error) from error

    def _await_other_writer(self) -> None:
        """Start a write transaction on the latest state of the database."""
        self._db.rollback()
        self._db.executescript(f"PRAGMA busy_timeout = {BUSY_MS_MAX}; BEGIN IMMEDIATE")
        self._db.execute("PRAGMA busy_timeout = 0").fetchall()
        self._check_counter()

    def _check_counter(self) -> None:
        """Stop the store if another program has restored the database, as `.restore` does."""
        if database.stored_commits(self._db) != self._commits:
            raise self._abandon()

    def check_files(self) -> None:
        """Also renew the transaction, which would block another program's checkpoint."""
        super().check_files()
        if self._open and not (self.lost_log and self.lost_log.state == UNREADABLE):
            try:
                self._db.rollback()
                if self._checkpoint_error:
                    self._copy_log()
                self._db.execute("BEGIN")
                self._check_counter()
            except _ERRORS as error:
                raise self._stop("a read", error) from error

    def _restart_transaction(self) -> None:
        self._db.rollback()
        self._db.execute("BEGIN")

    def _stop(self, what: str, error: Exception) -> StoreFailed:
        """Stop the store after an error (S3)."""
        if database.is_busy(error):
            return self._fail(what, f"another program has kept {SQLITE_FILE} locked for too long")
        if not database.is_corruption(error):
            return self._fail(what, database.describe(error))
        self._open = False
        self._failure = f"{self._path} is corrupt: {error}"
        corruption.request_check(self._path)
        if self._running:
            self._run.fail()  # SQLite also reports an unreadable sector as corruption
        return StoreCorrupt(self._failure)

    # --- Files -----------------------------------------------------------------------------------

    def snapshot(self) -> Snapshot:
        """Return the committed state, which another thread can save. Raises StoreError."""
        if not self._open:
            self._raise_closed()
        self._await_sync()
        if self._syncs.has_unsynced:
            self._persist("a commit", self._sync_log)
            self._syncs.record_sync()
        return Snapshot(self._path)

    def checkpoint(self, path: Path) -> None:
        """Copy the committed state. Unlike `snapshot`, this blocks until it is written."""
        with closing(self.snapshot()) as snapshot:
            snapshot.save(path)

    def compact(self, space: int | None = None, erase: bool = False) -> Vacuum:
        """Start to return the free pages of all spaces, or return the job that is doing so."""
        if not self._open:
            self._raise_closed()
        if self._compaction is None or not self._compaction.running:
            self._compaction = Vacuum(self._maintain, self._is_log_full, self._density_min(), erase)
            self._compaction.advance()
        return self._compaction

    def _density_min(self) -> float:
        """Choose the rows that a compaction moves, from the obsolete bytes outside free pages."""
        try:
            free_pages = self._db.execute("PRAGMA freelist_count").fetchone()[0]
        except _ERRORS as error:
            raise self._stop("a compaction", error) from error
        self._scattered_bytes += max(0, self.obsolete.compacting - free_pages * database.PAGE_BYTES)
        is_full = not self._reserve.check_space(self._has_room)
        share = SCATTERED_SHARE_IF_FULL if is_full else SCATTERED_SHARE
        if self._scattered_bytes >= self.disk_bytes() * share:
            self._scattered_bytes = 0
            return ANY_DENSITY
        return DENSITY_MIN if is_full else 0

    def catch_up(self, timeout_s: float) -> None:
        """Give this time to the running compaction if the reserve is low."""
        if self._compaction is not None and self._compaction.running and self.is_reserve_low():
            self._compaction.advance(timeout_s)

    def compaction_bytes(self, space: int | None) -> int:
        """Return the size of the database, whose pages all spaces share."""
        return self.disk_bytes()

    def _maintain(self, step: Callable[[sqlite3.Connection], None]) -> str:
        """Run `step` outside a transaction. Returns an error text if that is not possible."""
        if not self._open:
            self._raise_closed()
        self.readers.wait()  # they would keep it from truncating the files
        try:
            if self._log_check.has_lost_frames():
                return "the write-ahead log was truncated"
            try:
                self._db.rollback()
                step(self._db)
            finally:
                self._restart_transaction()
        except _ERRORS as error:
            if database.is_busy(error):
                return ""  # the next step tries again
            if not database.is_disk_full(error):
                raise self._stop("a compaction", error) from error
            return database.describe(error)
        return ""

    def _is_log_full(self) -> bool:
        # SQLite truncates the file to this size when it reuses the log.
        return os.lseek(self._log_file, 0, os.SEEK_END) > self._log_bytes_max

    def compactions_paused(self) -> bool:
        """False: SQLite reuses free pages without a compaction."""
        return False

    def disk_bytes(self) -> int:
        total = 0
        for name in (SQLITE_FILE, LOG_FILE):
            with suppress(OSError):
                total += (self._path / name).stat().st_size
        return total

    def _has_room(self, free: int, reserve: int) -> bool:
        self._is_full = free < reserve or bool(self._checkpoint_error)
        return not self._is_full

    def _end_run(self) -> None:
        super()._end_run()
        self._db.rollback()
        self._copy_log()

    def _detach(self) -> None:
        if self._compaction is not None:
            self._compaction.running = False
        # Acknowledged writes are in the log, even if closing fails to copy it into the database.
        with suppress(*_ERRORS):
            self._resources.close()

    def _close_if_log_is_truncated(self) -> None:
        """Close without a checkpoint, which the last connection runs unless it is read-only."""
        if not self._log_check.has_lost_frames():
            return
        with closing(database.connect(self._path, "mode=ro")) as last:
            with suppress(*database.ERRORS):  # even a failed read locks the database
                database.has_table(last)
            self._db.close()
