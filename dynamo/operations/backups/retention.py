"""Deletes the fetched backups that newer, verified ones have made unnecessary (`--keep`).

The last backup from before a loss of data (see `stored`) is marked with `KEEP_FILE`, because later
backups may show no trace of that loss. A backup that cannot be examined or deleted is kept, and
does not affect the decisions on the others.
"""

from __future__ import annotations

from pathlib import Path

from dynamo.admin.progress import ProgressCallback, ignore_progress
from dynamo.operations.backups import directory as parts
from dynamo.operations.backups.coverage import latest
from dynamo.operations.backups.stored import (
    KEEP_FILE,
    Retention,
    StoredBackup,
    find_backups,
    find_loss,
    why_unexamined,
)
from dynamo.operations.backups.table_checks import TableChecks
from dynamo.osutil.fsync import write_synced
from dynamo.server.snapshots.manifest import BackupError, CannotCheck


def _was_repairing(backup: StoredBackup) -> bool:
    """Whether a backup may lack keys whose loss the ring had yet to determine."""
    states = backup.states.values()
    partitions = latest(state.owners for state in states)
    is_synced = all(any(state.is_synced(x) for state in states) for x in partitions)
    return not is_synced or any(note.get("repairing") for note in backup.notes)


class _Review:
    """Decides on each backup in turn, from the newest to the oldest."""

    def __init__(
        self, newest: StoredBackup, keep: int, progress: ProgressCallback, checksums: TableChecks
    ) -> None:
        self._newest, self._keep = newest, keep
        self._progress, self._checksums = progress, checksums
        self._successor, self._count = newest, 1  # the oldest verified one so far, and their number

    def why_unusable(self) -> str:
        """Say why the newest backup cannot replace others, or return ""."""
        newest = self._newest
        try:
            if not newest.is_decoded:
                return f"the rows of {newest.path.name} could not be checked"
            if not newest.is_complete or newest.find_problems(self._progress, self._checksums):
                return f"{newest.path.name} is not a complete, intact backup"
        except CannotCheck as error:
            return f"{newest.path.name} could not be checked ({error})"
        return ""

    def why_kept(self, backup: StoredBackup) -> str:
        """Return the reason to keep a backup, or "" if it can be deleted.

        Raises CannotCheck or OSError.
        """
        if reason := backup.why_exempt(self._newest.notes[0]["cluster"]):
            return reason
        if backup.taken_ms >= self._newest.taken_ms:
            return "it is newer"
        mark, successor = backup.path / KEEP_FILE, self._successor
        loss = find_loss(backup, successor)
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
        problems = ["incomplete"]
        if backup.is_complete:
            problems = backup.find_problems(self._progress, self._checksums)
        if problems:
            return f"{reason}, but it does not count ({problems[0]})"
        self._successor, self._count = backup, self._count + 1
        if loss and not mark.exists():
            reason = f"it is the last verified backup from before {loss}"
            try:
                write_synced(mark, reason + "\n")
            except OSError as error:
                return f"{reason}, but {KEEP_FILE} could not be written ({error.strerror})"
        return reason


def apply_retention(
    newest: Path, keep: int, progress: ProgressCallback, checksums: TableChecks | None = None
) -> Retention:
    """Delete what is unnecessary next to `newest`, if that passes verification.

    `checksums` has the tables that this command has read. Raises OSError or CannotCheck if `newest`
    or its parent cannot be listed.
    """
    retention = Retention([], {})
    others = [x for x in find_backups(newest.parent, retention) if x.path != newest]
    if not others:
        return retention
    review = _Review(StoredBackup(newest), keep, progress, checksums or TableChecks())
    if why := review.why_unusable():
        return Retention([], retention.kept | {backup.path: why for backup in others})
    for backup in others:
        try:
            with parts.locked(backup.path):
                if reason := review.why_kept(backup):
                    retention.kept[backup.path] = reason
                else:
                    backup.delete()
                    retention.deleted.append(backup.path)
        except (BackupError, OSError) as error:
            retention.kept[backup.path] = why_unexamined(error)
    return retention


def delete_old_backups(newest: Path, keep: int) -> list[Path]:
    """Like `apply_retention`, but return only the deleted backups."""
    return apply_retention(newest, keep, ignore_progress).deleted
