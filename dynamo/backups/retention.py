"""Deletes the fetched backups that newer, verified ones have made unnecessary (`--keep`).

A newer backup replaces an older one only if the ring kept its data in between. It did not if it
reported a loss, or if enough nodes for most replicas of a partition were emptied, restored or
removed by force. The older backup is then marked with `KEEP_FILE`, because later
backups may show no trace of that.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from dynamo.admin.progress import ProgressCallback, ignore_progress
from dynamo.backups import directory as parts
from dynamo.backups.check import check_files
from dynamo.backups.coverage import (
    NodeState,
    absent_members,
    find_gaps,
    is_one_run,
    latest,
)
from dynamo.backups.sets import read_states, verify_backup
from dynamo.client.errors import DynamoError
from dynamo.client.formatting import join_words
from dynamo.core.base import reports
from dynamo.core.cluster.items import LEFT
from dynamo.fsync import write_synced
from dynamo.server.backups.manifest import DATA, MANIFEST, PART, BackupError, period_of
from dynamo.storage import StoreError

KEEP_FILE = "keep.txt"  # in a backup that only an operator may delete; it holds the reason


class Retention(NamedTuple):
    """What was deleted, and why each remaining backup was kept."""

    deleted: list[Path]
    kept: dict[Path, str]


class StoredBackup:
    """A directory with the parts or drafts of a backup. Raises OSError if it cannot be listed."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.parts = parts.read_parts(path)
        self.notes: list[reports.BackupNote] = [*parts.read_drafts(path).values()]
        self.notes += self.parts.values()
        names = {x.name for x in path.iterdir()} - {*self.parts, KEEP_FILE}
        self.has_other_files = any(x.is_symlink() for x in path.iterdir()) or any(
            not name.endswith(PART) and not name.startswith(parts.INCOMPLETE) for name in names
        )

    @property
    def taken_ms(self) -> int:
        return period_of([*self.parts.values()] or self.notes)[0]

    @property
    def is_complete(self) -> bool:
        return bool(self.parts) and not absent_members([*self.parts.values()])

    @cached_property
    def states(self) -> dict[str, NodeState]:
        """The state of each node, or {} if the stores cannot be opened."""
        with suppress(StoreError, DynamoError, OSError):
            return read_states(self.path)
        return {}

    def find_problems(self, progress: ProgressCallback) -> list[str]:
        """Verify a complete backup. The rows of a run were read when it was fetched."""
        notes = [*self.parts.values()]
        if not is_one_run(notes):
            try:
                return verify_backup(self.path, progress).problems
            except DynamoError as error:
                return [str(error)]
        files = [check_files(self.path / x, note, progress) for x, note in self.parts.items()]
        if problems := [problem for problems in files for problem in problems]:
            return problems
        return find_gaps(notes, self.states) if self.states else ["its stores cannot be opened"]


def find_loss(old: StoredBackup, new: StoredBackup) -> str:
    """Say how the ring lost data between two backups, or return "" if it did not."""
    if {x.get("lost_ms", 0) for x in new.notes} - {x.get("lost_ms", 0) for x in old.notes} - {0}:
        return "the ring reported lost keys"
    continued = {name for name in old.states if _has_same_store(name, old, new)}
    if old.states and not continued:
        return "the ring was recreated or restored"
    lost = _find_lost_stores(old, new) - continued
    states = *old.states.values(), *new.states.values()
    replicas = [len(x.readers) for state in states for x in state.owners.values()]
    if old.states and len(lost) > min(replicas, default=0) // 2:
        return f"the data of {join_words(sorted(lost))} was lost or restored"
    return ""


def _find_lost_stores(old: StoredBackup, new: StoredBackup) -> set[str]:
    """The nodes that lost their data between two backups, unless they have the same store."""
    before, after = (latest(x.statuses for x in each.states.values()) for each in (old, new))
    forced = {name for name, x in after.items() if x.is_force_removed and x != before.get(name)}
    departed = {name for name, x in after.items() if x.status >= LEFT}
    emptied = {name for name, state in new.states.items() if state.began_empty}
    restored = {name for name, note in new.parts.items() if "restored_ms" in note}
    return (set(old.states) - departed) | forced | emptied | restored


def _has_same_store(name: str, old: StoredBackup, new: StoredBackup) -> bool:
    if name not in new.states or name not in new.parts or name not in old.parts:
        return False
    before, after = old.states[name], new.states[name]
    return (
        before.incarnations[0] in after.incarnations
        and before.boot <= after.boot
        and old.parts[name].get("restored_ms") == new.parts[name].get("restored_ms")
    )


def _was_repairing(backup: StoredBackup) -> bool:
    """Whether a backup may lack keys whose loss the ring had yet to determine."""
    states = backup.states.values()
    partitions = latest(state.owners for state in states)
    is_synced = all(any(state.is_synced(x) for state in states) for x in partitions)
    return not is_synced or any(note.get("repairing") for note in backup.notes)


def _find_backups(parent: Path) -> list[StoredBackup]:
    backups = []
    for path in parent.iterdir():
        if path.is_dir() and not path.is_symlink():
            with suppress(OSError):
                backups.append(StoredBackup(path))
    return sorted((x for x in backups if x.notes), key=lambda x: -x.taken_ms)


def _why_exempt(backup: StoredBackup, newest: StoredBackup) -> str:
    """Say why retention does not apply to a directory, or return ""."""
    if {note["cluster"] for note in backup.notes} != {newest.notes[0]["cluster"]}:
        return "it belongs to another ring"
    if not all("files" in note for note in backup.notes):
        return "it was not fetched"
    if backup.has_other_files:
        return f"it has links or other files, or an unreadable {MANIFEST}"
    return "it is newer" if backup.taken_ms >= newest.taken_ms else ""


class _Review:
    """Decides on each backup in turn, from the newest to the oldest."""

    def __init__(self, newest: StoredBackup, keep: int, progress: ProgressCallback) -> None:
        self._keep, self._progress = keep, progress
        self._successor, self._count = newest, 1  # the oldest verified one so far, and their number

    def why_kept(self, backup: StoredBackup) -> str:
        """Return the reason to keep a backup, or "" if it can be deleted."""
        mark, successor = backup.path / KEEP_FILE, self._successor
        reason, loss = "", find_loss(backup, successor)
        if mark.exists():
            reason = " ".join(mark.read_text(errors="replace").split()) or f"it has {KEEP_FILE}"
        elif loss:
            reason = f"it is from before {loss}"
        elif self._count < self._keep:
            reason = f"it is one of the newest {self._keep}"
        elif _was_repairing(successor):
            reason = f"replicas were being repaired during {successor.path.name}"
        if not reason:
            return ""
        problems = backup.find_problems(self._progress) if backup.is_complete else ["incomplete"]
        if problems:
            return f"{reason}, but it does not count ({problems[0]})"
        if loss and not mark.exists():
            reason = f"it is the last verified backup from before {loss}"
            write_synced(mark, reason + "\n")
        self._successor, self._count = backup, self._count + 1
        return reason


def apply_retention(newest: Path, keep: int, progress: ProgressCallback) -> Retention:
    """Delete what is unnecessary next to `newest`, if that passes verification. Raises OSError."""
    retention, own = Retention([], {}), StoredBackup(newest)
    others = [backup for backup in _find_backups(newest.parent) if backup.path != newest]
    if not others:
        return retention
    if not own.is_complete or own.find_problems(progress):
        why = f"{newest.name} is not a complete, intact backup"
        return Retention([], {backup.path: why for backup in others})
    review = _Review(own, keep, progress)
    for backup in others:
        try:
            with parts.locked(backup.path):
                if reason := _why_exempt(backup, own) or review.why_kept(backup):
                    retention.kept[backup.path] = reason
                else:
                    _delete(backup)
                    retention.deleted.append(backup.path)
        except BackupError as error:
            retention.kept[backup.path] = str(error)
    return retention


def _delete(backup: StoredBackup) -> None:
    """Delete the notes last, so that the next command recognises what an interruption leaves."""
    for folder in sorted(backup.path.glob(f"*/{DATA}")):
        shutil.rmtree(folder)
    shutil.rmtree(backup.path)


def delete_old_backups(newest: Path, keep: int) -> list[Path]:
    """Like `apply_retention`, but return only the deleted backups."""
    return apply_retention(newest, keep, ignore_progress).deleted
