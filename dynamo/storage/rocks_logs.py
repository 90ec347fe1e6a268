"""Detects that another program has changed a write-ahead log of an open RocksDB database.

RocksDB only appends to a log, and deletes it only once its number is below the oldest one to keep.
Any other change is therefore not its own.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from rocksdict import Rdict

from dynamo.storage.database import LOG_HEADER_BYTES, log_files
from dynamo.storage.lost_log import DELETED, REPLACED, TRUNCATED, LostLog

TAIL_BYTES = 64


class _Seen(NamedTuple):
    """A log at the previous check."""

    inode: int = 0
    size: int = 0
    tail: bytes = b""


class RocksLogCheck:
    """Compares the logs that a database needs with their state at the previous check."""

    def __init__(self, path: Path, database: Rdict) -> None:
        self._path = path
        self._database = database
        self._logs = dict.fromkeys(log_files(path), _Seen())
        self._listed_version: tuple[int, int] | None = None

    def find_loss(self) -> LostLog | None:
        """Return a log that has been changed, until its writes are in a table. Raises OSError."""
        version = self._version()
        oldest = version[0]
        if version != self._listed_version:  # a large store has too many files to list each time
            logs = dict.fromkeys(log_files(self._path), _Seen()) | self._logs
            self._logs = {file: seen for file, seen in logs.items() if int(file.stem) >= oldest}
            self._listed_version = version
        loss = self._examine(oldest)
        return loss if self._version() == version else None  # a flush may have deleted the log

    def _version(self) -> tuple[int, int]:
        """Return the oldest log to keep, and a number that changes when a log is started."""
        return self._number("min-log-number-to-keep"), self._number("current-super-version-number")

    def _number(self, name: str) -> int:
        return self._database.property_int_value(f"rocksdb.{name}") or 0

    def _examine(self, oldest: int) -> LostLog | None:
        has_writes = self._number("num-entries-active-mem-table") > 0
        for file in self._logs:
            if change := self._compare(file):
                return LostLog(file, change)
        # A new log may have been changed before its first check.
        if not self._logs:
            return LostLog(self._path / f"{oldest:06}.log", DELETED)
        if has_writes and not any(seen.size for seen in self._logs.values()):
            return LostLog(max(self._logs), TRUNCATED)
        return None

    def _compare(self, file: Path) -> str:
        """Return how a log has been changed, or else remember its state and return ""."""
        seen = self._logs[file]
        try:
            descriptor = os.open(file, os.O_RDONLY)
        except FileNotFoundError:
            return DELETED
        try:
            status = os.fstat(descriptor)
            if seen.inode not in (0, status.st_ino):
                return REPLACED
            # RocksDB writes at its own offset, so an append after a truncation leaves zeros.
            header = os.pread(descriptor, LOG_HEADER_BYTES, 0)
            if header == bytes(LOG_HEADER_BYTES) or _tail(descriptor, seen.size) != seen.tail:
                return TRUNCATED
            tail = _tail(descriptor, status.st_size)
            self._logs[file] = _Seen(status.st_ino, status.st_size, tail)
            return ""
        finally:
            os.close(descriptor)


def _tail(descriptor: int, size: int) -> bytes:
    return os.pread(descriptor, min(size, TAIL_BYTES), max(0, size - TAIL_BYTES))
