"""Temporary tables on disk, which keep memory use independent of the number of keys."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager

from dynamo.client.errors import DynamoError


@contextmanager
def scratch_database() -> Iterator[sqlite3.Connection]:
    """Open a private database. SQLite unlinks its file at once, so a crash leaves nothing."""
    try:
        with closing(sqlite3.connect("")) as database:
            database.execute("PRAGMA journal_mode = OFF")
            yield database
    except sqlite3.OperationalError as error:
        raise DynamoError(
            f"cannot use a temporary file: {error}",
            hint="Set TMPDIR to a directory with free space, and run the command again",
        ) from None
