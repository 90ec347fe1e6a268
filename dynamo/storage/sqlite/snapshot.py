"""Copies a SQLite store while it continues to accept writes.

A read transaction on a second connection fixes the state. Until it ends, SQLite cannot reuse the
write-ahead log, so that file grows with every write.
"""

from __future__ import annotations

import shutil
from contextlib import ExitStack, closing
from pathlib import Path

from dynamo.fsync import sync, write_synced
from dynamo.storage.contract import StoreError
from dynamo.storage.disk_store import default_reserve
from dynamo.storage.engines import SQLITE, SQLITE_FILE, record_engine
from dynamo.storage.sqlite import database


class Snapshot:
    """The state of a store at the time of construction. Methods raise StoreError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            with ExitStack() as undo:
                self._source = undo.enter_context(closing(database.connect(path, "mode=ro")))
                self._source.execute("BEGIN")
                self._commits = database.stored_commits(self._source)
                undo.pop_all()
        except database.ERRORS as error:
            raise StoreError(f"cannot read {path}: {database.describe(error)}") from error

    def save(self, target: Path) -> None:
        """Write the state to the new directory `target`, verify the copy, and close."""
        try:
            self._check_space(target.parent)
            target.mkdir(mode=0o700)
            record_engine(target, SQLITE)
            with closing(database.connect(target)) as copy, closing(self):
                copy.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
                self._source.backup(copy)
            sync(target / SQLITE_FILE)
            with closing(database.open_read_only(target)) as copy:
                database.verify(copy, self._commits, in_full=True)
            write_synced(target / database.COUNTER_FILE, database.encode_counter(self._commits))
        except (*database.ERRORS, OSError) as error:
            why = database.describe(error)
            raise StoreError(f"cannot copy {self._path} to {target}: {why}") from error

    def _check_space(self, folder: Path) -> None:
        """Raise StoreError unless the copy fits, without using the reserve of the store's disk."""
        needed = self._source.execute("PRAGMA page_count").fetchone()[0] * database.PAGE_BYTES
        disk = shutil.disk_usage(folder)
        if folder.stat().st_dev == self._path.stat().st_dev:
            needed += default_reserve(disk.total)
        if disk.free < needed:
            raise StoreError(
                f"copying {self._path} needs {needed >> 20:,} MiB in {folder}, but only "
                f"{disk.free >> 20:,} MiB are free: choose another disk"
            )

    def close(self) -> None:
        """End the read transaction. Safe to repeat."""
        self._source.close()
