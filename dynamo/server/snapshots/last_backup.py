"""The time of a node's last successful backup, which the command that took it reports."""

from __future__ import annotations

from pathlib import Path

from dynamo.osutil.fsync import write_synced

FILE = "last-backup"  # in the data directory: Unix milliseconds. A backup does not include it


def record(data_dir: Path, taken_ms: int) -> None:
    """Raises OSError."""
    write_synced(data_dir / FILE, f"{taken_ms}\n")


def read(data_dir: Path) -> int | None:
    """Return the recorded time, or None if there is none."""
    try:
        return int((data_dir / FILE).read_bytes())
    except OSError, ValueError:
        return None
