"""Detects that another program has changed the write-ahead log of an open SQLite database.

SQLite reuses and truncates its log, also when another program asks it to. The log's index (`-shm`)
says how many frames the log must have at any moment: https://www.sqlite.org/walformat.html
"""

from __future__ import annotations

import os
import struct
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from dynamo.storage.lost_log import DELETED, REPLACED, TRUNCATED, LostLog
from dynamo.storage.sqlite.database import INDEX_FILE, LOG_FILE

_INDEX = struct.Struct("=14xHI12x8s56xI")
_LOG_HEADER_BYTES, _LOG_SALT_AT = 32, 16
_FRAME_HEADER_BYTES, _FRAME_SALT_AT = 24, 8


class _Index(NamedTuple):
    """The fields of the index that describe the log."""

    page_bytes: int = 0  # 1 stands for 64 KiB
    frames: int = 0
    salt: bytes = b""  # in the log's header and in each frame; it changes when the log restarts
    copied_frames: int = 0  # into the database

    def log_bytes(self, frames: int) -> int:
        page_bytes = 1 << 16 if self.page_bytes == 1 else self.page_bytes
        return _LOG_HEADER_BYTES + frames * (_FRAME_HEADER_BYTES + page_bytes)


class SqliteLogCheck:
    """Holds the log and the index that a database has open.

    Close it only after SQLite has closed them, because that releases this process's locks on them.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        with ExitStack() as files:
            self.log_descriptor = self._open(files, LOG_FILE, os.O_RDWR)
            self._index_descriptor = self._open(files, INDEX_FILE, os.O_RDONLY)
            self._files = files.pop_all()
        self._checked = _Index()  # at the previous check
        self._has_lost_frames = False

    def _open(self, files: ExitStack, name: str, flags: int) -> int:
        descriptor = os.open(self._path / name, flags)
        files.callback(os.close, descriptor)
        return descriptor

    def close(self) -> None:
        self._files.close()
        self.log_descriptor = self._index_descriptor = -1

    def find_loss(self) -> LostLog | None:
        """Return the log or the index if it has been changed. Raises OSError."""
        if self.has_lost_frames():
            return LostLog(self._path / LOG_FILE, TRUNCATED)
        files = {LOG_FILE: self.log_descriptor, INDEX_FILE: self._index_descriptor}
        for name, descriptor in files.items():
            try:
                if not os.path.samestat((self._path / name).stat(), os.fstat(descriptor)):
                    return LostLog(self._path / name, REPLACED)
            except FileNotFoundError:
                return LostLog(self._path / name, DELETED)
        return None

    def has_lost_frames(self) -> bool:
        """Whether the log lacks frames that are not in the database. Raises OSError.

        A checkpoint would then overwrite intact pages of the database with zeros.
        """
        if not self._has_lost_frames:
            index = self._read_index()
            if index.copied_frames < index.frames and not self._has_frames(index):
                self._has_lost_frames = self._read_index() == index  # else the log was restarted
        return self._has_lost_frames

    def _read_index(self) -> _Index:
        content = os.pread(self._index_descriptor, _INDEX.size, 0)
        return _Index(*_INDEX.unpack(content.ljust(_INDEX.size, b"\0")))

    def _has_frames(self, index: _Index) -> bool:
        # SQLite writes at its own offset, so an append after a truncation leaves zeros.
        salt, salts_at = index.salt, [_LOG_SALT_AT]
        if self._checked.salt == salt:
            salts_at.append(index.log_bytes(self._checked.frames - 1) + _FRAME_SALT_AT)
        if any(os.pread(self.log_descriptor, len(salt), at) != salt for at in salts_at):
            return False
        self._checked = index
        return os.fstat(self.log_descriptor).st_size >= index.log_bytes(index.frames)
