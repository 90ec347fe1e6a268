"""Deletes the incomplete runs that `--keep` finds next to a new backup, the oldest first.

While a node is down, every run is incomplete, and its parts are the only recent copies of the other
nodes. A run that has the newest part of any node is therefore deleted only for lack of space, and
only for a run that includes that node. One from before a loss of data never is.

Nothing here deletes a complete backup.
"""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from dynamo.client.formatting import join_words
from dynamo.core.base import reports
from dynamo.operations.backups import directory as parts
from dynamo.operations.backups.stored import (
    KEEP_FILE,
    Retention,
    StoredBackup,
    find_backups,
    find_loss,
    ring_still_has,
    why_unexamined,
)
from dynamo.server.snapshots.manifest import BackupError, CannotCheck


class FailedRuns:
    """The failed runs of a ring next to the directory `current`, as they are now.

    `snapshots` describes the ring's latest ones, by node. The methods record what they delete and
    keep in `retention`. `check` returns the problems of a part's files. Raises OSError.
    """

    def __init__(
        self,
        current: Path,
        snapshots: Mapping[str, reports.BackupNote],
        retention: Retention,
        check: Callable[[Path, reports.BackupNote], list[str]],
    ) -> None:
        self._check = check
        self._intact: dict[Path, bool] = {}  # by part
        self._current, self._snapshots, self._retention = current, snapshots, retention
        cluster = next(iter(snapshots.values()))["cluster"]
        backups = find_backups(current.parent, retention)
        self._backups = [x for x in backups if not x.why_exempt(cluster)]  # the newest first
        for backup in backups:
            if backup.is_failed_run and (why := backup.why_exempt(cluster)):
                retention.kept[backup.path] = why

    def _others(self) -> list[StoredBackup]:
        """The failed runs except the current one, the oldest first."""
        return [x for x in self._backups[::-1] if x.is_failed_run and x.path != self._current]

    def _newer(self, run: StoredBackup) -> list[StoredBackup]:
        """The later backups that have verified parts, the oldest first."""
        later = self._backups[: self._backups.index(run)]
        return [x for x in later[::-1] if x.parts and x.is_decoded]

    def _successors(self, run: StoredBackup) -> list[StoredBackup]:
        """The next backup, and for each of a run's nodes the next one that has a part of it."""
        newer = self._newer(run)
        firsts = [next((x for x in newer if name in x.parts), None) for name in run.parts]
        return [x for x in newer if x is newer[0] or x in firsts]

    def _newest_parts(self, run: StoredBackup) -> set[str]:
        """The members of which no later backup has an intact part."""
        members = {name for note in self._snapshots.values() for name in note.get("members", ())}
        newer = self._newer(run)[::-1]
        return {x for x in members & {*run.parts} if not any(self._has_part(y, x) for y in newer)}

    def _has_part(self, backup: StoredBackup, name: str) -> bool:
        """Whether a backup has a node's part, whose files still match their checksums."""
        folder = backup.path / name
        if name in backup.parts and folder not in self._intact:
            self._intact[folder] = False
            with suppress(CannotCheck):
                self._intact[folder] = not self._check(folder, backup.parts[name])
        return self._intact.get(folder, False)

    def new_bytes(self, is_full: bool) -> int:
        """The size of the snapshots' files, except those that a complete backup can supply."""
        sources = [x for x in self._backups if x.is_complete and not is_full]
        known = {x["sha256"] for y in sources for note in y.notes for x in note["files"].values()}
        files = [file for note in self._snapshots.values() for file in note["files"].values()]
        return sum(file["bytes"] for file in files if file["sha256"] not in known)

    def limit(self, keep: int) -> None:
        """Delete the runs that have `keep` newer failed runs, or any for those without a part."""
        kept = self._retention.kept
        for run in self._others():
            if not run.parts:  # only drafts, which nothing can restore
                if run is not self._backups[0]:
                    self._delete(run)
            elif self._newest_parts(run):
                kept.setdefault(run.path, "it is incomplete, but the newest backup of some nodes")
            elif sum(x.is_failed_run for x in self._newer(run)) < keep:
                kept.setdefault(run.path, f"it is one of the newest {keep} incomplete runs")
            else:
                self._delete(run)

    def make_room(self, needed_bytes: int) -> bool:
        """Delete the oldest run that can be deleted, and return whether there was one.

        The only recent parts stay unless deleting all runs would free `needed_bytes`.
        """
        runs = [run for run in self._others() if not self._why_protected(run)]
        free = shutil.disk_usage(self._current.parent).free
        is_enough = free + _exclusive_bytes(run.path for run in runs) >= needed_bytes
        spare = [run for run in runs if not self._newest_parts(run)]
        newest = [run for run in runs if run not in spare]
        if not is_enough:
            why = "it is incomplete, but deleting it would not make enough room"
            self._retention.kept.update({run.path: why for run in newest})
        return any(map(self._delete, spare + newest if is_enough else spare))

    def _why_protected(self, run: StoredBackup) -> str:
        """Say why a run must not be deleted, and record that. Otherwise, return ""."""
        reason = ""
        try:
            if (run.path / KEEP_FILE).exists():
                reason = f"it has {KEEP_FILE}"
            elif run.states:
                losses = (find_loss(run, newer) for newer in self._successors(run))
                reason = next((f"it is from before {loss}" for loss in losses if loss), "")
                newest = self._newest_parts(run)
                if absent := sorted(newest - {*self._snapshots}):
                    reason = reason or f"it has the newest backup of {join_words(absent)}"
                elif (newest or not self._newer(run)) and not ring_still_has(run, self._snapshots):
                    reason = reason or "it may have data that the ring has lost since"
        except (BackupError, OSError) as error:
            reason = why_unexamined(error)
        if reason:
            self._retention.kept[run.path] = reason
        return reason

    def _delete(self, run: StoredBackup) -> bool:
        """Delete a run unless it is protected or in use, and return whether it was deleted."""
        try:
            with parts.locked(run.path):
                # Another command may have completed it before it was locked.
                if StoredBackup(run.path).parts != run.parts or self._why_protected(run):
                    return False
                run.delete()
        except (BackupError, OSError) as error:
            self._retention.kept[run.path] = why_unexamined(error)
            return False
        self._backups.remove(run)
        self._retention.kept.pop(run.path, None)
        self._retention.deleted.append(run.path)
        return True


def _exclusive_bytes(folders: Iterable[Path]) -> int:
    """The disk space of the files in some directories that have no link elsewhere."""
    links: Counter[int] = Counter()
    total = 0
    for path in (path for folder in folders for path in folder.rglob("*")):
        with suppress(OSError):
            status = path.lstat()
            links[status.st_ino] += 1
            if links[status.st_ino] == status.st_nlink:
                total += status.st_blocks * 512
    return total
