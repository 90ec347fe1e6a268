"""The schema of a SQLite store, and the checks that detect its corruption.

All rows are in one table with an index on the key. In a table without row ids, SQLite would read a
whole value to compare its key, and would use a 4 KB overflow page for a 1 KB value.

SQLite checks the structure of a page, but not its contents. Three additions detect corruption (S4):

  * Each row has a checksum of its key, which is also in the index, and one of its value.
  * A search that a corrupt key has misled ends next to that key. A read therefore also verifies the
    keys on both sides of its result.
  * SQLite silently discards a write-ahead log from its first corrupt frame. Each transaction
    increments a counter, and the value of the last synced one is also kept in a separate file.

A corrupt page header or pointer can still hide rows until a scan or `verify` reaches that page.
"""

from __future__ import annotations

import errno
import operator
import os
import sqlite3
import struct
from collections.abc import Generator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any
from zlib import crc32

from dynamo.storage.contract import CACHE_BYTES, Row
from dynamo.storage.disk_format import Changes, KeyRange
from dynamo.storage.engines import SQLITE_FILE

LOG_FILE = f"{SQLITE_FILE}-wal"
INDEX_FILE = f"{SQLITE_FILE}-shm"  # of the log
COUNTER_FILE = "commits"
COUNTER_KEY = b"\xffcommits"  # outside all spaces
PAGE_BYTES = 4096

SCHEMA = (
    "CREATE TABLE rows (id INTEGER PRIMARY KEY, key BLOB, key_sum INTEGER, value_sum INTEGER, "
    "value BLOB)",
    "CREATE UNIQUE INDEX keys ON rows (key, key_sum)",
)
# The index is named, because after an ANALYZE of a small table, SQLite could scan a large one.
_BY_KEY = "rows INDEXED BY keys"
_PUT = "INSERT OR REPLACE INTO rows (key, key_sum, value_sum, value) VALUES (?, ?, ?, ?)"
# This keeps the row's id, and so its page. `_PUT` appends the row to the table.
_PUT_IN_PLACE = (
    "INSERT INTO rows (key, key_sum, value_sum, value) VALUES (?, ?, ?, ?) "
    "ON CONFLICT (key, key_sum) "
    "DO UPDATE SET value_sum = excluded.value_sum, value = excluded.value"
)
# The conditions leave the table unread for a row that is selected only to verify its key.
_SELECT = (
    "SELECT key, key_sum, CASE WHEN {0} THEN value_sum END, CASE WHEN {0} THEN value END "
    f"FROM {_BY_KEY} "
)
_GET = _SELECT.format("key = ?1") + "WHERE key >= ?1 ORDER BY key LIMIT 1"
_FORWARD = _SELECT.format("key < ?2") + "WHERE key >= ?1 ORDER BY key"
_REVERSE = _SELECT.format("key >= ?1") + "WHERE key < ?2 ORDER BY key DESC"
_KEYS = f"SELECT key, key_sum FROM {_BY_KEY} WHERE key >= ? AND key < ? ORDER BY key LIMIT ?"
KEY_BEFORE = f"SELECT key, key_sum FROM {_BY_KEY} WHERE key < ? ORDER BY key DESC LIMIT 1"
KEY_FROM = f"SELECT key, key_sum FROM {_BY_KEY} WHERE key >= ? ORDER BY key LIMIT 1"

_COUNTER = struct.Struct(">QI")  # the value and its checksum
# SQLite reports a corrupt header in these words, with its generic error code.
_UNKNOWN_FORMAT = "unsupported file format"


class Corrupt(sqlite3.DatabaseError):
    """A check of this module failed."""


# What a query can raise. Python decodes text and error messages, which corruption can invalidate.
ERRORS = (sqlite3.Error, UnicodeDecodeError)


def is_corruption(error: BaseException) -> bool:
    """Whether an error shows that the database is corrupt, not that the system failed."""
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    return (
        isinstance(error, Corrupt | UnicodeDecodeError)
        or code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_TOOBIG)
        or str(error) == _UNKNOWN_FORMAT
    )


def is_disk_full(error: BaseException) -> bool:
    """Whether SQLite could not extend one of its files."""
    code = getattr(error, "sqlite_errorcode", 0)
    return code in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE)


def is_busy(error: BaseException) -> bool:
    """Whether another program is writing, or has written since this transaction began."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY


def describe(error: BaseException) -> str:
    """The text of an error. A full disk is described in the system's words (see `exit_codes`)."""
    if is_disk_full(error):
        return os.strerror(errno.ENOSPC)
    name = getattr(error, "sqlite_errorname", "")
    return f"{error} ({name})" if name.startswith("SQLITE_IOERR") else str(error)


# --- Connections ----------------------------------------------------------------------------------


def connect(path: Path, parameters: str = "mode=rwc") -> sqlite3.Connection:
    """Connect to the database in the directory `path`. Transactions are explicit."""
    uri = f"{(path / SQLITE_FILE).absolute().as_uri()}?{parameters}"
    connection = sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)
    # A key or value that corruption has turned into text must fail its checksum.
    connection.text_factory = lambda _: ""
    return connection


def open_read_only(path: Path) -> sqlite3.Connection:
    """Connect without changing the database or its log."""
    return connect(path, "mode=ro" if (path / LOG_FILE).exists() else "immutable=1")


def open_read_write(path: Path, cache_bytes: int | None = None) -> sqlite3.Connection:
    """Open or create a database. A commit is atomic, but it is durable only after a log sync."""
    connection = connect(path)
    try:
        connection.executescript(
            f"""
            PRAGMA fullfsync = ON;
            PRAGMA checkpoint_fullfsync = ON;
            PRAGMA cell_size_check = ON;
            PRAGMA page_size = {PAGE_BYTES};
            PRAGMA auto_vacuum = INCREMENTAL;
            PRAGMA journal_mode = WAL;
            PRAGMA synchronous = NORMAL;
            PRAGMA secure_delete = FAST;
            PRAGMA temp_store = MEMORY;
            PRAGMA cache_size = -{(cache_bytes or CACHE_BYTES) >> 10};
            """
        )
        if not has_table(connection):
            connection.executescript(f"BEGIN; {'; '.join(SCHEMA)}; COMMIT")
    except BaseException:
        connection.close()
        raise
    return connection


def has_table(connection: sqlite3.Connection) -> bool:
    """Whether the creation of a database was completed."""
    return bool(_schema(connection))


def _schema(connection: sqlite3.Connection) -> list[bytes]:
    query = (  # other programs may add tables and indexes
        "SELECT CAST(sql AS BLOB) FROM sqlite_master "
        "WHERE tbl_name = 'rows' AND (type != 'index' OR name = 'keys') ORDER BY type DESC"
    )
    return [sql for (sql,) in connection.execute(query)]


# --- Rows -----------------------------------------------------------------------------------------


def is_intact(key: Any, key_sum: Any, value_sum: Any, value: Any) -> bool:
    """Whether a row matches its checksums."""
    return (
        type(key) is type(value) is bytes
        and crc32(key) == key_sum
        and crc32(value, key_sum) == value_sum
    )


def _check_key(row: Sequence[Any] | None) -> None:
    if row is not None and (type(row[0]) is not bytes or crc32(row[0]) != row[1]):
        raise Corrupt("a key does not match its checksum")


def read_value(connection: sqlite3.Connection, key: bytes) -> bytes | None:
    """Return the value of an on-disk key, or None."""
    row = connection.execute(_GET, (key,)).fetchone()
    if row is not None and row[0] == key:
        if not is_intact(*row):
            raise Corrupt("a row does not match its checksum")
        value: bytes = row[3]
        return value
    _check_key(row)
    _check_key(connection.execute(KEY_BEFORE, (key,)).fetchone())
    return None


def read_rows(
    connection: sqlite3.Connection, start: bytes, end: bytes, reverse: bool = False
) -> Generator[Row]:
    """Yield the rows between two on-disk keys of one space, without the byte of the space."""
    outside = (KEY_FROM, (end,)) if reverse else (KEY_BEFORE, (start,))
    _check_key(connection.execute(*outside).fetchone())
    with closing(connection.execute(_REVERSE if reverse else _FORWARD, (start, end))) as rows:
        for row in rows:
            _check_key(row)
            key = row[0]
            if key < start if reverse else key >= end:
                return
            if not (start <= key < end and is_intact(*row)):
                raise Corrupt("a row is out of order or does not match its checksum")
            start, end = (start, key) if reverse else (key + b"\0", end)
            yield key[1:], row[3]


def read_keys(connection: sqlite3.Connection, start: bytes, end: bytes, limit: int) -> list[bytes]:
    """Like `read_rows`, but only the first keys, from the index. It does not verify the end."""
    _check_key(connection.execute(KEY_BEFORE, (start,)).fetchone())
    rows = connection.execute(_KEYS, (start, end, limit)).fetchall()
    keys = [key for key, key_sum in rows if type(key) is bytes and crc32(key) == key_sum]
    if len(keys) < len(rows) or not all(map(operator.lt, keys, [*keys[1:], end], strict=False)):
        raise Corrupt("a key is out of order or does not match its checksum")
    return [key[1:] for key in keys]


def write_rows(
    connection: sqlite3.Connection,
    deleted: Sequence[KeyRange],
    changes: Changes,
    in_place: bool = False,
) -> None:
    """Delete the ranges and then make the changes, in the open transaction."""
    puts, deletes = [], []
    for key, value in changes.items():
        if value is None:
            deletes.append((key,))
        else:
            key_sum = crc32(key)
            puts.append((key, key_sum, crc32(value, key_sum), value))
    if deleted:
        connection.executemany(f"DELETE FROM {_BY_KEY} WHERE key >= ? AND key < ?", deleted)
    if deletes:
        connection.executemany(f"DELETE FROM {_BY_KEY} WHERE key = ?", deletes)
    connection.executemany(_PUT_IN_PLACE if in_place else _PUT, puts)


# --- Verification ---------------------------------------------------------------------------------


def encode_counter(commits: int) -> bytes:
    """The contents of the counter's row and file."""
    return _COUNTER.pack(commits, crc32(commits.to_bytes(8)))


def _decode_counter(content: bytes | None) -> int:
    commits = int.from_bytes((content or b"")[:8])
    return commits if content == encode_counter(commits) else 0


def stored_commits(connection: sqlite3.Connection) -> int:
    """The number of transactions in the database."""
    return _decode_counter(read_value(connection, COUNTER_KEY))


def synced_commits(path: Path) -> int:
    """The number of transactions that the database must have, or 0 if that is unknown."""
    try:
        return _decode_counter((path / COUNTER_FILE).read_bytes())
    except FileNotFoundError:
        return 0


def verify(connection: sqlite3.Connection, synced: int, in_full: bool) -> None:
    """Raise an error if a database is corrupt or has fewer than `synced` transactions.

    `in_full` checks every page and row, in time proportional to the size of the file.
    """
    schema = _schema(connection)
    if not schema and not synced and _is_blank(connection):
        return  # its creation was interrupted
    if schema != [statement.encode() for statement in SCHEMA]:
        raise Corrupt("the table of rows is missing or has another definition")
    if (lost := synced - stored_commits(connection)) > 0:
        raise Corrupt(f"the last {lost:,} synced transactions are missing")
    if not in_full:
        return
    (result,) = connection.execute(
        "SELECT CAST(integrity_check AS BLOB) FROM pragma_integrity_check LIMIT 1"
    ).fetchone()
    if result != b"ok":
        raise Corrupt("it failed SQLite's integrity check")
    with closing(connection.execute("SELECT key, key_sum, value_sum, value FROM rows")) as rows:
        if not all(is_intact(*row) for row in rows):
            raise Corrupt("a row does not match its checksum")


def _is_blank(connection: sqlite3.Connection) -> bool:
    return bool(connection.execute("PRAGMA page_count").fetchone()[0] <= 1)
