"""The fetched backups in a directory: what each contains, what it replaces, and its deletion.

A newer backup replaces an older one only if the ring kept its data in between. It did not if it
reported a loss, or if enough nodes for most replicas of a partition were emptied, restored or
removed by force.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from dynamo.admin.progress import ProgressCallback
from dynamo.client.errors import DynamoError
from dynamo.client.formatting import join_words
from dynamo.core.base import reports
from dynamo.core.cluster.items import LEFT
from dynamo.operations.backups import directory as parts
from dynamo.operations.backups.check import check_files
from dynamo.operations.backups.coverage import NodeState, absent_members, find_gaps, latest
from dynamo.operations.backups.sets import read_states, verify_backup
from dynamo.operations.backups.table_checks import TableChecks
from dynamo.server.snapshots.manifest import (
    DATA,
    MANIFEST,
    PART,
    BackupError,
    CannotCheck,
    is_one_run,
    taken_ms,
)
from dynamo.storage import StoreError

KEEP_FILE = "keep.txt"  # in a backup that only an operator may delete; it holds the reason
DELETING = ".dynamo-deleting-"  # precedes the name of a backup until its deletion has finished


class Retention(NamedTuple):
    """What was deleted, and why each remaining backup was kept."""

    deleted: list[Path]
    kept: dict[Path, str]


class StoredBackup:
    """A directory with the parts or drafts of a backup. Raises OSError or CannotCheck."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.parts = parts.read_parts(path, strict=True)
        self.notes: list[reports.BackupNote] = [*parts.read_drafts(path).values()]
        self.notes += self.parts.values()
        names = {x.name for x in path.iterdir()} - {*self.parts, KEEP_FILE}
        self.has_other_files = any(x.is_symlink() for x in path.iterdir()) or any(
            not name.endswith(PART) and not name.startswith(parts.INCOMPLETE) for name in names
        )

    @property
    def taken_ms(self) -> int:
        return taken_ms([*self.parts.values()] or self.notes)

    @property
    def absent(self) -> list[str]:
        """The members that have no part."""
        return absent_members([*self.parts.values()])

    @property
    def is_complete(self) -> bool:
        return bool(self.parts) and not self.absent

    @property
    def is_failed_run(self) -> bool:
        """Whether a backup of all nodes was begun here, and is not complete."""
        return not self.is_complete and all("run" in note for note in self.notes)

    @property
    def is_decoded(self) -> bool:
        """Whether the command that fetched the parts could check their rows."""
        return all(note.get("rows_checked", True) for note in self.parts.values())

    @cached_property
    def states(self) -> dict[str, NodeState]:
        """The state of each node that has a part. Raises CannotCheck."""
        if not any((self.path / name / DATA).exists() for name in self.parts):
            return {}  # there are only drafts, or an earlier release began to delete it
        try:
            return read_states(self.path)
        except (StoreError, DynamoError, BackupError, OSError) as error:
            raise CannotCheck(str(error)) from None

    def find_problems(self, progress: ProgressCallback, checksums: TableChecks) -> list[str]:
        """Verify a complete backup, except for rows that were read before. Raises CannotCheck."""
        notes = [*self.parts.values()]
        if not is_one_run(notes) or not self.is_decoded:
            try:
                result = verify_backup(self.path, progress)
            except DynamoError as error:
                return [str(error)]
            if result.unchecked and not result.problems:
                raise CannotCheck(result.unchecked[0])
            return result.problems
        for name, note in self.parts.items():
            if problems := check_files(self.path / name, note, progress, checksums):
                return problems
        return find_gaps(notes, self.states)

    def why_exempt(self, cluster: str) -> str:
        """Say why `--keep` for a ring never deletes this directory, or return ""."""
        if {note["cluster"] for note in self.notes} != {cluster}:
            return "it belongs to another ring"
        if not all("files" in note for note in self.notes):
            return "it was not fetched"
        if self.has_other_files:
            return f"it has links or other files, or an unreadable {MANIFEST}"
        return ""

    def delete(self) -> None:
        """Delete the directory, which first loses its name. Raises BackupError."""
        renamed = self.path.with_name(DELETING + self.path.name[:200])
        try:
            for folder, _, _ in os.walk(self.path):  # root could delete it nevertheless
                if not os.stat(folder).st_mode & stat.S_IWUSR or not os.access(folder, os.W_OK):
                    raise BackupError(f"it could not be deleted, because {folder} is read-only")
            self.path.rename(renamed)
            try:
                shutil.rmtree(renamed)
            except OSError:
                renamed.rename(self.path)
                raise
        except OSError as error:
            raise BackupError(f"it could not be deleted ({error.strerror})") from None


def why_unexamined(error: Exception) -> str:
    """The reason to keep a backup that could not be read, locked or deleted."""
    if isinstance(error, CannotCheck | OSError):
        return f"it could not be examined ({str(error).partition('. ')[0]})"
    return str(error)


def find_backups(parent: Path, retention: Retention) -> list[StoredBackup]:
    """Return the backups in a directory, the newest first. Unreadable ones are recorded as kept.

    This also finishes interrupted deletions. Raises OSError.
    """
    backups = []
    for path in sorted(parent.iterdir()):
        if path.name.startswith(DELETING):
            shutil.rmtree(path, ignore_errors=True)
        elif os.path.isdir(path) and not path.is_symlink() and path.name != "lost+found":
            try:
                with suppress(FileNotFoundError):  # another command has just deleted it
                    backups.append(StoredBackup(path))
            except (OSError, CannotCheck) as error:
                retention.kept[path] = why_unexamined(error)
    return sorted((x for x in backups if x.notes), key=lambda x: -x.taken_ms)


def find_loss(old: StoredBackup, new: StoredBackup) -> str:
    """Say how the ring lost data between two backups, or return "". Raises CannotCheck."""
    if _has_new_loss(old, new.notes):
        return "the ring reported lost keys"
    comparable = [name for name in old.states if name not in new.absent]
    continued = {name for name in comparable if _has_same_store(name, old, new)}
    if comparable and not continued:
        return "the ring was recreated or restored"
    lost = _find_lost_stores(old, new) - continued
    if old.states and _is_most_replicas(len(lost), [*old.states.values(), *new.states.values()]):
        return f"the data of {join_words(sorted(lost))} was lost or restored"
    return ""


def ring_still_has(old: StoredBackup, current: Mapping[str, reports.BackupNote]) -> bool:
    """Whether snapshots that are not fetched yet show that the ring has kept a backup's data.

    Raises CannotCheck.
    """
    continued = [
        old.states[name].incarnations[0].hex() in current[name]["incarnations"]
        and note.get("restored_ms") == current[name].get("restored_ms")
        for name, note in old.parts.items()
        if name in current and name in old.states
    ]
    is_lost = _is_most_replicas(continued.count(False), old.states.values())
    return any(continued) and not is_lost and not _has_new_loss(old, current.values())


def _has_new_loss(old: StoredBackup, notes: Iterable[reports.BackupNote]) -> bool:
    losses = {x.get("lost_ms", 0) for x in notes} - {x.get("lost_ms", 0) for x in old.notes}
    # A node that has no part in the old backup may have reported its loss before that.
    return any(at_ms > (0 if old.is_complete else old.taken_ms) for at_ms in losses)


def _is_most_replicas(nodes: int, states: Iterable[NodeState]) -> bool:
    """Whether so many nodes can be more than half the replicas of a partition."""
    replicas = [len(x.readers) for state in states for x in state.owners.values()]
    return nodes > min(replicas, default=0) // 2


def _find_lost_stores(old: StoredBackup, new: StoredBackup) -> set[str]:
    """The nodes that lost their data between two backups, unless they have the same store."""
    before, after = (latest(x.statuses for x in each.states.values()) for each in (old, new))
    forced = {name for name, x in after.items() if x.is_force_removed and x != before.get(name)}
    departed = {name for name, x in after.items() if x.status >= LEFT}
    emptied = {name for name, state in new.states.items() if state.began_empty}
    restored = {name for name, note in new.parts.items() if "restored_ms" in note}
    # A failed run says nothing about the stores that it lacks, which may have been replaced before.
    unknown = {*old.absent} if old.is_failed_run else set()
    return (set(old.states) - departed - {*new.absent}) | forced | ((emptied | restored) - unknown)


def _has_same_store(name: str, old: StoredBackup, new: StoredBackup) -> bool:
    if name not in new.states or name not in new.parts or name not in old.parts:
        return False
    before, after = old.states[name], new.states[name]
    return (
        before.incarnations[0] in after.incarnations
        and before.boot <= after.boot
        and old.parts[name].get("restored_ms") == new.parts[name].get("restored_ms")
    )
