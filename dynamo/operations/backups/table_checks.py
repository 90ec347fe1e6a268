"""Finds damaged tables at a fraction of the cost of their SHA-256 checksums.

Every command reads all tables that it reuses or keeps, and SHA-256 would take most of its time. The
command that first finds a table intact therefore also records its 128-bit MurmurHash3, which shows
accidental damage just as well. Any other result is decided by SHA-256.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path
from typing import Any

from mmh3 import mmh3_x64_128

from dynamo.core.base import reports
from dynamo.server.snapshots.checksums import (
    FileVersion,
    describe_file,
    drop_from_page_cache,
    is_table,
    version_of,
)

READ_BYTES = 1 << 20


class TableChecks:
    """Reads each table once, however many hard links it has. Any thread may use it."""

    def __init__(self) -> None:
        self._read: dict[FileVersion, reports.BackupFile] = {}
        self._hashes: dict[str, str] = {}  # MurmurHash3 by SHA-256

    def learn(self, note: reports.BackupNote) -> None:
        """Use the hashes that an earlier command has recorded."""
        for checksum, murmur in note.get("table_hashes", {}).items():
            self._hashes.setdefault(checksum, murmur)

    def hashes_of(self, files: Iterable[reports.BackupFile]) -> dict[str, str]:
        """Return the hashes to record for a backup's files."""
        return {
            x["sha256"]: self._hashes[x["sha256"]] for x in files if x["sha256"] in self._hashes
        }

    def matches(self, path: Path, expected: reports.BackupFile) -> bool:
        """Whether a file has the expected contents. Raises OSError."""
        version = version_of(path)
        if is_table(path.name) and version not in self._read:
            drop_from_page_cache(path)  # the cache would hide a bad sector
            if known := self._hashes.get(expected["sha256"]):
                size = _feed(path, murmur := mmh3_x64_128())
                if (murmur.digest().hex(), size) == (known, expected["bytes"]):
                    self._read[version] = expected
        return (self._read.get(version) or self.read(path)) == expected

    def read(self, path: Path) -> reports.BackupFile:
        """Describe a file from its contents, even if it has been read before. Raises OSError."""
        if not is_table(path.name):
            return describe_file(path)
        version, checksum, murmur = version_of(path), sha256(), mmh3_x64_128()
        size = _feed(path, checksum, murmur)
        self._hashes[checksum.hexdigest()] = murmur.digest().hex()
        self._read[version] = {"sha256": checksum.hexdigest(), "bytes": size}
        return self._read[version]


def _feed(path: Path, *hashes: Any) -> int:
    """Update some hashes with a file's contents, and return its size."""
    with path.open("rb", buffering=0) as file:
        while data := file.read(READ_BYTES):
            for each in hashes:
                each.update(data)
        return file.tell()
