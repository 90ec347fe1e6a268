"""Copies a SQLite store while it continues to accept writes.

A read transaction on a second connection fixes the state. Until it ends, SQLite cannot reuse the
write-ahead log, so that file grows with every write.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from dynamo.osutil.fsync import sync, write_synced
from dynamo.storage.contract import StoreError
from dynamo.storage.engines import SQLITE, SQLITE_FILE, record_engine
from dynamo.storage.sqlite import database

_COPY_PAGES = (1 << 20) // database.PAGE_BYTES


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

    def save(self, target: Path, require_space: Callable[[int], None] = lambda _: None) -> None:
        """Write the state to the new directory `target`, verify the copy, and close.

        `require_space` is called with the remaining bytes before each part, and may raise.
        """

        def on_progress(status: int, remaining: int, total: int) -> None:
            require_space(remaining * database.PAGE_BYTES)

        try:
            pages = self._source.execute("PRAGMA page_count").fetchone()[0]
            require_space(pages * database.PAGE_BYTES)
            target.mkdir(mode=0o700)
            record_engine(target, SQLITE)
            with closing(database.connect(target)) as copy, closing(self):
                copy.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
                self._source.backup(copy, pages=_COPY_PAGES, progress=on_progress)
            sync(target / SQLITE_FILE)
            with closing(database.open_read_only(target)) as copy:
                database.verify(copy, self._commits, in_full=True)
            write_synced(target / database.COUNTER_FILE, database.encode_counter(self._commits))
        except (*database.ERRORS, OSError) as error:
            why = database.describe(error)
            raise StoreError(f"cannot copy {self._path} to {target}: {why}") from error

    def close(self) -> None:
        """End the read transaction. Safe to repeat."""
        self._source.close()
