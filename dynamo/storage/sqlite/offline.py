"""Offline access to a SQLite store (see `storage.offline`).

An intact database is salvaged in place. From a corrupt one, the rows that match their checksums are
copied into a new database. They are read in the order of the table, which does not need the index.
The index then names the rows that were lost, if it is readable itself.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from zlib import crc32

from dynamo.osutil.fsync import sync
from dynamo.storage.contract import Row, StoreError
from dynamo.storage.disk_format import PREFIX, Changes, upper_bound
from dynamo.storage.engines import SQLITE, SQLITE_FILE
from dynamo.storage.locking import locked
from dynamo.storage.losses import Gap
from dynamo.storage.repair.copying import copy_readable
from dynamo.storage.salvage import SalvageReader
from dynamo.storage.sqlite import database
from dynamo.storage.sqlite.corruption import damaged_error
from dynamo.storage.sqlite.database import ERRORS, LOG_FILE, PAGE_BYTES

GAPS_MAX = 1_000  # lost rows that are listed; beyond that, all spaces are reported as incomplete
_ID_MAX = (1 << 63) - 1
_ROWS_FROM = "SELECT id, key, key_sum, value_sum, value FROM rows WHERE id >= ? ORDER BY id LIMIT ?"
# The search for the end of an unreadable range of row ids overshoots it by at most this fraction.
_SKIP_DIVISOR = 1024
_EVERYTHING = Gap(b"", b"\xff", [])
_HEADER_PAGE_COUNT = slice(28, 32)


def read_spaces(path: Path, wanted: Sequence[int]) -> dict[int, dict[bytes, bytes]]:
    """Return all rows of some spaces, without modifying them. Raises StoreError or OSError."""
    synced = database.synced_commits(path)
    try:
        with closing(database.open_read_only(path)) as connection:
            connection.execute("BEGIN")
            database.verify(connection, synced, in_full=False)
            return {space: dict(_rows_from(connection, space, b"")) for space in wanted}
    except ERRORS as error:
        if database.is_corruption(error):
            raise damaged_error(path, error) from error
        raise StoreError(f"cannot read {path}: {database.describe(error)}") from error


@contextmanager
def open_writer(path: Path) -> Iterator[Callable[[Changes], None]]:
    """Yield a function that writes an atomic batch. All batches are synced at the end."""
    with locked(path, exclusive=True), closing(database.open_read_write(path)) as connection:

        def write(changes: Changes) -> None:
            connection.execute("BEGIN")
            database.write_rows(connection, (), changes)
            connection.execute("COMMIT")

        yield write
        connection.executescript("PRAGMA wal_checkpoint(TRUNCATE)")
    sync(path)


def _rows_from(connection: sqlite3.Connection, space: int, start: bytes) -> Iterator[Row]:
    return database.read_rows(connection, PREFIX[space] + start, upper_bound(space, None))


class SqliteSalvageReader(SalvageReader):
    """Recovers a store by copying its readable rows."""

    engine = SQLITE

    def _open_database(self) -> None:
        self._lost = 0
        synced = database.synced_commits(self.path)
        # Reading a log creates files next to it.
        is_closed = (self.path / SQLITE_FILE).exists() and not (self.path / LOG_FILE).exists()
        source = self.path if is_closed else self._copy()
        try:
            with closing(database.open_read_only(source)) as connection:
                database.verify(connection, synced, in_full=True)
                if not database.has_table(connection):
                    raise database.Corrupt("the database is empty")
        except ERRORS as error:
            if not database.is_corruption(error):
                raise
            self._recover(self._copy() if is_closed else source, synced)
        else:
            self._database = self._open.enter_context(closing(database.open_read_only(source)))

    def _copy(self) -> Path:
        folder = self.draft / "copy"
        folder.mkdir()
        (folder / SQLITE_FILE).touch()
        for name in (SQLITE_FILE, LOG_FILE):
            with suppress(FileNotFoundError):
                copy_readable(self.path / name, folder / name)
        return folder

    def _recover(self, copy: Path, synced: int) -> None:
        """Copy the readable rows into a new database, and record what is missing."""
        self.is_repaired = True
        with suppress(*ERRORS), closing(database.connect(copy)) as connection:
            connection.executescript("PRAGMA writable_schema = ON; PRAGMA wal_checkpoint(TRUNCATE)")
        database.open_read_write(self.draft).close()
        _replace_header(copy, self.draft)
        self._database = self._open.enter_context(closing(database.open_read_write(self.draft)))
        self._database.executescript("PRAGMA journal_mode = OFF; BEGIN")
        with closing(database.connect(copy, "immutable=1")) as source:
            source.execute("PRAGMA cell_size_check = ON")
            is_complete = True
            for row in _table_rows(source) if _has_root_pages(copy) else [None]:
                if row is not None and database.is_intact(*row[1:]):
                    database.write_rows(self._database, (), {row[1]: row[4]})
                else:
                    is_complete = False
            if not self._find_lost(source) and not is_complete:
                self.is_partial = True
        self._database.execute("COMMIT")
        # Without the counter's row, it is unknown whether the latest transactions are missing.
        self.is_partial = self.is_partial or database.stored_commits(self._database) < synced
        if self.is_partial or self._lost > GAPS_MAX:
            self.gaps = [_EVERYTHING]

    def _find_lost(self, source: sqlite3.Connection) -> bool:
        """Record the indexed keys that were not recovered. Returns whether the index is intact."""
        with suppress(*ERRORS):
            for key, key_sum in source.execute("SELECT key, key_sum FROM rows ORDER BY key"):
                if type(key) is not bytes or crc32(key) != key_sum:
                    return False
                if self._key_after(key) != key:
                    self._lost += 1
                    if self._lost <= GAPS_MAX:
                        self.gaps.append(Gap(key, key + b"\0", []))
            return True
        return False

    @property
    def count(self) -> int:
        return int(self._database.execute("SELECT count(*) FROM rows").fetchone()[0])

    def count_lost(self) -> int:
        return self._lost

    def _rows_from(self, space: int, start: bytes) -> Iterator[Row]:
        return _rows_from(self._database, space, start)

    def _key_before(self, key: bytes) -> bytes | None:
        row = self._database.execute(database.KEY_BEFORE, (key + b"\0",)).fetchone()
        return row[0] if row else None

    def _key_after(self, key: bytes) -> bytes | None:
        row = self._database.execute(database.KEY_FROM, (key,)).fetchone()
        return row[0] if row else None


def _replace_header(copy: Path, empty: Path) -> None:
    """Give a copy the first page of an empty store, which holds only the header and the schema."""
    page = bytearray((empty / SQLITE_FILE).read_bytes()[:PAGE_BYTES])
    page[_HEADER_PAGE_COUNT] = bytes(4)  # SQLite then uses the size of the file
    with (copy / SQLITE_FILE).open("r+b") as file:
        file.write(page)


def _has_root_pages(copy: Path) -> bool:
    """Whether the pages at which every search starts have any content."""
    with (copy / SQLITE_FILE).open("rb") as file:
        return any(file.read(4 * PAGE_BYTES)[PAGE_BYTES:])


def _table_rows(source: sqlite3.Connection) -> Iterator[tuple[Any, ...] | None]:
    """Yield the readable rows of the table, some of them twice, and None for each failed read."""
    position = readable = 0  # row ids: the next one to read, and the last that was read
    while position <= _ID_MAX:
        # A failing cursor withholds the row before the error, so that one is read separately.
        for limit in (-1, 1):
            try:
                for row in source.execute(_ROWS_FROM, (position, limit)):
                    readable = max(position, row[0])
                    yield row
            except ERRORS:
                position = max(position, min(readable + 1, _ID_MAX))
                yield None
            else:
                if limit < 0:
                    return
        position += 1 + max(0, position - readable) // _SKIP_DIVISOR
