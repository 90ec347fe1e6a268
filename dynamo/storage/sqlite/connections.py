"""Read-only connections for the threads that read a SQLite store (see `thread_pool`)."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dynamo.storage.sqlite import database

CACHE_KIB = 256  # of each connection: enough for the upper levels of the table and the index


class ReadConnections:
    """Opens connections on demand and reuses them. There is at most one per thread."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._idle: list[sqlite3.Connection] = []

    @contextmanager
    def borrow(self) -> Iterator[sqlite3.Connection]:
        """Lend a connection. Each query sees the latest commit. Any thread may call this."""
        try:
            connection, is_new = self._idle.pop(), False
        except IndexError:
            connection, is_new = database.connect(self._path, "mode=ro"), True
        try:
            if is_new:
                connection.executescript(
                    f"""
                    PRAGMA busy_timeout = 0;
                    PRAGMA cell_size_check = ON;
                    PRAGMA cache_size = -{CACHE_KIB};
                    """
                )
            yield connection
        except BaseException:
            connection.close()
            raise
        self._idle.append(connection)

    def close(self) -> None:
        """Close all connections. None may be in use."""
        while self._idle:
            self._idle.pop().close()
