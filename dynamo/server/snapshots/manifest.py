"""The names of a backup's files, and the description of it in `backup.json`."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from statistics import median_low
from typing import TypedDict

import msgspec

from dynamo.core.base import reports
from dynamo.osutil.textfile import read_text
from dynamo.storage.contract import is_machine_fault

MANIFEST, DATA, CONFIG_FILE, SECRET = "backup.json", "data", "node.toml", "cluster.secret"
RESTORED = "restored.json"  # in a restored data directory: when, and from which backup
PART = ".part"  # suffix of an incomplete directory
RUN_MS_MAX = 60_000  # the snapshots of a run are closer than this, unless a clock is wrong


class BackupError(Exception):
    """A backup or restore failed. The message says why and what to do."""


class CannotCheck(BackupError):
    """This machine cannot read a backup, which may be intact."""


def read_manifest(backup: Path) -> reports.BackupNote:
    """Read `backup.json`. Raises BackupError if the directory is not a complete backup."""
    try:
        return msgspec.json.decode(read_text(backup / MANIFEST), type=reports.BackupNote)
    except FileNotFoundError:
        pass
    except (OSError, ValueError) as error:
        kind = CannotCheck if is_machine_fault(error) else BackupError
        raise kind(f"cannot read {backup / MANIFEST}: {error}") from None
    inside = sorted(path.parent.name for path in backup.glob(f"*/{MANIFEST}"))
    if inside:
        raise BackupError(
            f"{backup} holds backups of {', '.join(inside)}: specify one of these subdirectories"
        )
    raise BackupError(f"{backup} is not a complete backup: it has no {MANIFEST}")


def refuse_inside_backup(path: Path) -> None:
    """Raise BackupError if writing `path` would change a node's backup."""
    resolved = Path(os.path.realpath(path))
    for folder in (resolved, *resolved.parents[:2]):
        if os.path.isfile(folder / MANIFEST) and os.path.isdir(folder / DATA):
            raise BackupError(
                f"{path} is part of the backup {folder}, which must not be changed. To use a "
                "backup, see `dynamo docs backup-and-repair`"
            )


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


def taken_ms(notes: Sequence[reports.BackupNote]) -> int:
    """When a backup was taken. This decides which values had expired, and which backup is newer.

    A backup.json from before 0.8.0 has its node's clock instead of the ring time, so this is the
    median. Of two clocks it is the earlier one, by which no value expires early.
    """
    return median_low(map(snapshot_ms, notes))


def is_one_run(notes: Sequence[reports.BackupNote]) -> bool:
    """Whether one command is known to have taken all the parts."""
    return len({note.get("run") for note in notes}) == 1 and "run" in notes[0]


def period_of(notes: Sequence[reports.BackupNote]) -> tuple[int, int]:
    """The times of the first and the last snapshot, apart from those of wrong clocks."""
    times = [*map(snapshot_ms, notes)]
    if is_one_run(notes):
        median_ms = taken_ms(notes)
        times = [at_ms for at_ms in times if abs(at_ms - median_ms) <= RUN_MS_MAX]
    return min(times), max(times)
