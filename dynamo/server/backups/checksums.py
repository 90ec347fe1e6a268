"""Checksums of the files of a backup."""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from hashlib import file_digest
from pathlib import Path

from dynamo.core.base import reports

_FileVersion = tuple[int, int, int, int]  # device, inode, size and modification time


def is_table(name: str) -> bool:
    """Whether a file is a RocksDB table, which never changes once it has been written."""
    return name.endswith(".sst")


def describe_file(path: Path) -> reports.BackupFile:
    """Return the size and checksum of a file."""
    with path.open("rb") as file:
        return {"sha256": file_digest(file, "sha256").hexdigest(), "bytes": file.tell()}


def drop_from_page_cache(path: Path) -> None:
    """Make the next read of a synced file come from the disk, where the system allows that."""
    if hasattr(os, "posix_fadvise"):
        with suppress(OSError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class TableChecksums:
    """Reads each table once, however many hard links it has. Any thread may use it.

    A bad sector does not change a file's version, so a stored checksum says only what the table
    contained when it was read.
    """

    def __init__(self) -> None:
        self._known: dict[_FileVersion, reports.BackupFile] = {}

    def describe(self, path: Path) -> reports.BackupFile:
        """Like `describe_file`, but without reading a known table. Raises OSError."""
        return self._known.get(_version_of(path)) or self.read(path)

    def read(self, path: Path) -> reports.BackupFile:
        """Describe a file from its contents, even if it is a known table. Raises OSError."""
        version, file = _version_of(path), describe_file(path)
        if is_table(path.name):
            self._known[version] = file
        return file

    def is_known(self, path: Path) -> bool:
        """Whether a table has been read. Raises OSError."""
        return _version_of(path) in self._known

    def keep_only(self, paths: Collection[Path]) -> None:
        """Forget all other tables. Raises OSError."""
        versions = {_version_of(path) for path in paths}
        self._known = {version: x for version, x in self._known.items() if version in versions}


def _version_of(path: Path) -> _FileVersion:
    status = path.stat()
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns
