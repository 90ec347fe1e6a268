"""Verifies the backups of a ring's nodes in one directory, and deletes old directories."""

from __future__ import annotations

import shutil
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from dynamo.admin.progress import ProgressCallback
from dynamo.bulk.progress import start_step
from dynamo.bulk.rollback_source import BackupReader
from dynamo.client.formatting import join_words
from dynamo.core.base import groups, reports
from dynamo.server.backup import PART, BackupError, read_manifest
from dynamo.server.backup_download import describe_file


class Coverage(NamedTuple):
    """What a backup contains, and what is wrong with it."""

    notes: list[reports.BackupNote]
    keys: Counter[bytes]  # live keys by bucket
    problems: list[str]


def verify_backup(directory: Path, progress: ProgressCallback) -> Coverage:
    """Compare each file with its checksum, if it has one, and read every key."""
    backup, notes, problems = BackupReader(directory), [], []
    for store in backup.stores.values():
        try:
            notes.append(note := read_manifest(store.parent))
        except BackupError as error:
            problems.append(str(error))
            continue
        files = note.get("files", {})
        advance = start_step(progress, f"files of {note['node']}", len(files))
        for name, expected in files.items():
            if not (path := store.parent / name).is_file():
                problems.append(f"{path} is missing")
            elif describe_file(path) != expected:
                problems.append(f"{path} has a wrong checksum")
            advance(1)
    if absent := _absent_members(notes):
        problems.append(f"there is no backup of {join_words(absent)}")
    keys = backup.read(start_step(progress, "rows read", None))
    counts = Counter(groups.split(full).bucket for full, _ in keys)
    return Coverage(notes, counts, problems + backup.gaps)


def _absent_members(notes: list[reports.BackupNote]) -> list[str]:
    members = dict.fromkeys(name for note in notes for name in note.get("members", ()))
    return [name for name in members if all(note["node"] != name for note in notes)]


def _taken_ms(notes: list[reports.BackupNote]) -> int:
    return min(note["wall_ms"] for note in notes)


def _fetched_notes(directory: Path) -> list[reports.BackupNote]:
    """Return the notes in a directory, or [] if it has anything but fetched backups."""
    try:
        folders = [path for path in directory.iterdir() if not path.name.endswith(PART)]
        notes = [read_manifest(folder) for folder in folders]
    except (OSError, BackupError):
        return []
    return notes if not directory.is_symlink() and all("files" in x for x in notes) else []


def delete_old_backups(newest: Path, keep: int) -> list[Path]:
    """Delete the ring's fetched backups next to `newest` that are older than `keep` complete ones.

    `newest` is one of those, so nothing is deleted unless it is complete. Raises OSError.
    """
    own = _fetched_notes(newest)
    if not own or _absent_members(own):
        return []
    others = {path: _fetched_notes(path) for path in newest.parent.iterdir() if path != newest}
    ring = {own[0]["cluster"]}
    of_ring = [path for path, notes in others.items() if {x["cluster"] for x in notes} == ring]
    deleted, kept = [], 1
    for path in sorted(of_ring, key=lambda path: -_taken_ms(others[path])):
        if kept >= keep and _taken_ms(others[path]) < _taken_ms(own):
            shutil.rmtree(path)
            deleted.append(path)
        elif not _absent_members(others[path]):
            kept += 1
    return deleted
