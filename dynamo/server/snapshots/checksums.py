"""Checksums of the files of a backup."""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from hashlib import file_digest
from pathlib import Path

from dynamo.core.base import reports

FileVersion = tuple[int, int, int, int]  # device, inode, size and modification time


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
    """The checksums of a node's tables, so that it reads each only for its first backup.

    A bad sector does not change a file's version, so a stored checksum says only what the table
    contained when it was read.
    """

    def __init__(self) -> None:
        self._known: dict[FileVersion, reports.BackupFile] = {}

    def describe(self, path: Path) -> reports.BackupFile:
        """Like `describe_file`, but without reading a known table. Raises OSError."""
        if not is_table(path.name):
            return describe_file(path)
        version = version_of(path)
        if version not in self._known:
            self._known[version] = describe_file(path)
        return self._known[version]

    def keep_only(self, paths: Collection[Path]) -> None:
        """Forget all other tables. Raises OSError."""
        versions = {version_of(path) for path in paths}
        self._known = {version: x for version, x in self._known.items() if version in versions}


def version_of(path: Path) -> FileVersion:
    """Identify a file and its contents, whichever of its links `path` is."""
    status = path.stat()
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns
