"""File operations that survive a power failure."""

from __future__ import annotations

import os
from pathlib import Path


def sync(path: Path) -> None:
    """Flush a file or a directory's entries to disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_synced(path: Path, text: str) -> None:
    """Write a file atomically, and sync both the file and its directory."""
    draft = path.with_name(f"{path.name}.part")
    draft.write_text(text)
    sync(draft)
    draft.replace(path)
    sync(path.parent)
