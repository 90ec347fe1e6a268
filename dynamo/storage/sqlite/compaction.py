"""Returns the free pages of a SQLite database to the file system.

SQLite has one writer, so the work is done in short steps between those of the node. Each step moves
pages from the end of the file into free ones, which needs no space beyond the write-ahead log.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable

STEP_S = 0.01
PAGES_PER_TRANSACTION = 64

Step = Callable[[sqlite3.Connection], None]


class Vacuum:
    """One compaction, which `advance` performs. If it fails, `error` says why."""

    def __init__(self, run: Callable[[Step], str]) -> None:
        """`run` calls a step with the store's connection, and returns an error text or ""."""
        self.error = ""
        self.running = True
        self._run = run

    def advance(self) -> None:
        """Free pages for about `STEP_S`."""
        if self.running:
            self.error = self._run(self._step)
            self.running = self.running and not self.error

    def _step(self, connection: sqlite3.Connection) -> None:
        until_s = time.monotonic() + STEP_S
        while connection.execute("PRAGMA freelist_count").fetchone()[0]:
            connection.executescript(f"PRAGMA incremental_vacuum({PAGES_PER_TRANSACTION})")
            if time.monotonic() >= until_s:
                return
        connection.executescript("PRAGMA wal_checkpoint(TRUNCATE)")  # this truncates both files
        self.running = False
