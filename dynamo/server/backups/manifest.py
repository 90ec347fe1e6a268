"""The names of a backup's files, and the description of it in `backup.json`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TypedDict

import msgspec

from dynamo.core.base import reports
from dynamo.textfile import read_text

MANIFEST, DATA, CONFIG_FILE, SECRET = "backup.json", "data", "node.toml", "cluster.secret"
RESTORED = "restored.json"  # in a restored data directory: when, and from which backup
PART = ".part"  # suffix of an incomplete directory


class BackupError(Exception):
    """A backup or restore failed. The message says why and what to do."""


def read_manifest(backup: Path) -> reports.BackupNote:
    """Read `backup.json`. Raises BackupError if the directory is not a complete backup."""
    try:
        return msgspec.json.decode(read_text(backup / MANIFEST), type=reports.BackupNote)
    except FileNotFoundError:
        pass
    except (OSError, ValueError) as error:
        raise BackupError(f"cannot read {backup / MANIFEST}: {error}") from None
    inside = sorted(path.parent.name for path in backup.glob(f"*/{MANIFEST}"))
    if inside:
        raise BackupError(
            f"{backup} holds backups of {', '.join(inside)}: specify one of these subdirectories"
        )
    raise BackupError(f"{backup} is not a complete backup: it has no {MANIFEST}")


class Restored(TypedDict):
    """When a data directory was restored, and the node, ring and run of its backup."""

    wall_ms: int
    node: str
    cluster: str
    run: str


def read_restored(data_dir: Path) -> Restored:
    """Raises OSError if the directory was not restored, or ValueError."""
    return msgspec.json.decode((data_dir / RESTORED).read_bytes(), type=Restored)


def checksums_of(note: reports.BackupNote) -> dict[str, reports.BackupFile]:
    """The files of a backup by path, or {} if it was written without checksums."""
    return note.get("files") or note.get("checksums", {})


def snapshot_ms(note: reports.BackupNote) -> int:
    """When the node took its snapshot, in Unix milliseconds."""
    return note["wall_ms"] - note["took_ms"]


def period_of(notes: Sequence[reports.BackupNote]) -> tuple[int, int]:
    """The times of the first and the last snapshot."""
    return min(map(snapshot_ms, notes)), max(map(snapshot_ms, notes))
