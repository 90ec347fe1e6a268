"""File operations that survive a power failure."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from dynamo.fsync import sync_descriptor


def sync(path: Path) -> None:
    """Flush a file or a directory's entries to disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        sync_descriptor(descriptor)
    finally:
        os.close(descriptor)


def flush_drive_cache(path: Path) -> None:
    """Complete an `fsync` that a library has made on the drive that holds `path`.

    On macOS, `fsync` leaves the data in the drive's cache, and a full sync of any file empties it.
    """
    if sys.platform == "darwin":
        sync(path)


def write_synced(path: Path, text: str | bytes) -> None:
    """Write a file atomically, and sync both the file and its directory."""
    draft = path.with_name(f"{path.name}.part")
    draft.write_bytes(text.encode() if isinstance(text, str) else text)
    sync(draft)
    draft.replace(path)
    sync(path.parent)
