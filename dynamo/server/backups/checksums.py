"""Checksums of the files of a backup."""

from __future__ import annotations

from hashlib import file_digest
from pathlib import Path

from dynamo.core.base import reports


def describe_file(path: Path) -> reports.BackupFile:
    """Return the size and checksum of a file."""
    with path.open("rb") as file:
        return {"sha256": file_digest(file, "sha256").hexdigest(), "bytes": file.tell()}
