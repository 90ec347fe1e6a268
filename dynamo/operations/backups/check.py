"""Checks one node's backup: its files against their checksums, and every row of its store.

A node checks the backup that it has written in a child process, which runs this module. Reading
every row in the node's own process would slow its requests.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Collection
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from dynamo.admin.errors import Refused
from dynamo.admin.progress import Advance, ProgressCallback, start_step
from dynamo.client.formatting import plural
from dynamo.core.base import reports, spaces
from dynamo.core.values.records import intact
from dynamo.operations.backups.coverage import pack_state
from dynamo.operations.backups.keys import OfflineView
from dynamo.operations.backups.stores import open_stores, time_of_part
from dynamo.operations.backups.table_checks import TableChecks
from dynamo.server.snapshots.checksums import describe_file
from dynamo.server.snapshots.manifest import DATA, CannotCheck, checksums_of, read_manifest
from dynamo.server.snapshots.writing import CORRUPT_EXIT_CODE, NICENESS
from dynamo.storage.contract import StoreError, is_machine_fault
from dynamo.storage.engines import ROCKSDB_PYTHON, EngineMissing
from dynamo.storage.offline import is_store

if TYPE_CHECKING:
    from dynamo.storage.salvage import SalvageReader

_CHECKSUMMED_SPACES = (spaces.OBJECTS, spaces.HINTS, spaces.ASIDE)


class NodeCheck(NamedTuple):
    """What one node's backup contains, what is wrong with it, and what could not be checked."""

    note: reports.BackupNote
    keys: int  # that had a value when the backup was taken, if all rows were read
    problems: list[str]
    unchecked: list[str]
    state: str = ""  # see `coverage.pack_state`


def check_node(
    folder: Path,
    progress: ProgressCallback,
    note: reports.BackupNote | None = None,
    checksums: TableChecks | None = None,
    decoded: Collection[str] = (),
) -> NodeCheck:
    """Read a node's backup, without modifying it. Raises BackupError if it has no note.

    `decoded` names the tables whose rows an earlier check has found intact.
    """
    note = note or read_manifest(folder)
    keys, problems, state = 0, [], ""
    try:
        problems += check_files(folder, note, progress, checksums)
        if not is_store(folder / DATA):
            return NodeCheck(note, keys, [*problems, f"{folder / DATA} has no database"], [])
        with open_stores({DATA: folder / DATA}, None, False) as readers:
            store, damage = readers[DATA], list[str]()
            advance = start_step(progress, f"rows of {note['node']}", store.count)
            if not _has_intact_new_rows(store, note, decoded, advance):
                keys, damage = check_rows(store, time_of_part(folder, note), advance)
            problems += damage
            state = pack_state(store)
            if not damage and store.identity.get("node") != note["node"]:
                problems.append(f"{store.path} is not the data of {note['node']}")
    except (StoreError, Refused, CannotCheck, OSError, MemoryError) as error:
        if why := why_unchecked(error):
            return NodeCheck(note, keys, problems, [why])
        problems.append(str(error))
    return NodeCheck(note, keys, problems, [], state)


def why_unchecked(error: BaseException) -> str:
    """Describe an error that says nothing about a backup, or return "" for any other."""
    if isinstance(error, EngineMissing):
        return f"rocksdict is not installed, and needs Python {ROCKSDB_PYTHON}"
    if isinstance(error, CannotCheck | Refused) or is_machine_fault(error):
        return str(error) or "out of memory"
    return ""


def check_files(
    folder: Path,
    note: reports.BackupNote,
    progress: ProgressCallback,
    checksums: TableChecks | None = None,
) -> list[str]:
    """Compare each file with its checksum, if it has one, and describe those that differ.

    Without `checksums`, every file is read, and compared by SHA-256. Raises CannotCheck.
    """
    files, problems = checksums_of(note), []
    matches = checksums.matches if checksums else _has_checksum
    if checksums:
        checksums.learn(note)
    advance = start_step(progress, f"files of {note['node']}", len(files))
    for name, expected in files.items():
        path = folder / name
        try:
            if not stat.S_ISREG(path.stat().st_mode):
                problems.append(f"{path} is missing")
            elif not matches(path, expected):
                problems.append(f"{path} has a wrong checksum")
        except FileNotFoundError, NotADirectoryError:
            problems.append(f"{path} is missing")
        except OSError as error:
            why = f"cannot read {path}: {error.strerror}"
            if is_machine_fault(error):
                raise CannotCheck(why) from None
            problems.append(why)
        advance(1)
    return problems


def _has_checksum(path: Path, expected: reports.BackupFile) -> bool:
    return describe_file(path) == expected


def _has_intact_new_rows(
    store: SalvageReader, note: reports.BackupNote, decoded: Collection[str], advance: Advance
) -> bool:
    """Check the rows outside the `decoded` tables. False means that all rows must be read.

    A row of an old table was either checked then, or was hidden by a later version. It stays hidden
    until a compaction has replaced its table, unless a repair has dropped that version.
    """
    is_suspect = store.gaps or store.is_partial or store.is_repaired or note.get("repairing")
    if not decoded or is_suspect:
        return False
    try:
        rows = store.rows_outside({Path(name).name for name in decoded}, spaces.ALL)
        with closing(rows):
            for space, key, record in rows:
                advance(1)
                if space in _CHECKSUMMED_SPACES and not intact(key, record):
                    return False  # an old table may have a later version
    except StoreError:
        return False
    return True


def check_rows(store: SalvageReader, at_ms: int, advance: Advance) -> tuple[int, list[str]]:
    """Read every row. Return the number of keys with a value at `at_ms`, and any damage."""
    keys = corrupt = 0
    view = OfflineView([store])
    for space in spaces.ALL:
        for key, record in store.rows(space):
            advance(1)
            if space in _CHECKSUMMED_SPACES and not intact(key, record):
                corrupt += 1
            elif space == spaces.OBJECTS and view.has_value(key, record, at_ms):
                keys += 1
    damage = []
    if store.gaps or store.is_partial:
        damage.append(f"part of {store.path} is unreadable")
    elif store.is_repaired:
        damage.append(
            f"{store.path} has a corrupt file, but `dynamo salvage` can read all its rows"
        )
    if corrupt:
        damage.append(f"{store.path} has {plural(corrupt, 'row')} with a wrong checksum")
    return keys, damage


def main(folder: str) -> int:
    """Print the problems of a node's backup or else its state, and return the exit code."""
    if sys.platform != "linux":  # there, it inherits the priority of the backup's thread
        os.nice(NICENESS)
    check = check_node(Path(folder), lambda _: None)
    print("; ".join(check.problems) or check.state)
    print("; ".join(check.unchecked), file=sys.stderr)
    return CORRUPT_EXIT_CODE if check.problems else int(bool(check.unchecked))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
