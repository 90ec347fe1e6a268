"""Checks one node's backup: its files against their checksums, and every row of its store.

A node checks the backup that it has written in a child process, which runs this module. Reading
every row in the node's own process would slow its requests.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from dynamo.admin.errors import Refused
from dynamo.admin.progress import Advance, ProgressCallback, start_step
from dynamo.backups.keys import OfflineView
from dynamo.backups.stores import open_stores
from dynamo.client.formatting import plural
from dynamo.core.base import reports, spaces
from dynamo.core.values.records import intact
from dynamo.server.backups.checksums import describe_file
from dynamo.server.backups.manifest import DATA, checksums_of, read_manifest
from dynamo.storage import StoreError
from dynamo.storage.offline import is_store

if TYPE_CHECKING:
    from dynamo.storage.salvage import SalvageReader

_CHECKSUMMED_SPACES = (spaces.OBJECTS, spaces.HINTS, spaces.ASIDE)


class NodeCheck(NamedTuple):
    """What one node's backup contains, and what is wrong with it."""

    note: reports.BackupNote
    keys: int  # that had a value when the backup was taken
    problems: list[str]


def check_node(folder: Path, progress: ProgressCallback) -> NodeCheck:
    """Read all of a node's backup, without modifying it. Raises BackupError if it has no note."""
    note = read_manifest(folder)
    keys, problems = 0, check_files(folder, note, progress)
    if not is_store(folder / DATA):
        return NodeCheck(note, keys, [*problems, f"{folder / DATA} has no database"])
    try:
        with open_stores({DATA: folder / DATA}, None, False) as readers:
            store = readers[DATA]
            advance = start_step(progress, f"rows of {note['node']}", store.count)
            keys, damage = check_rows(store, note["wall_ms"], advance)
            problems += damage
            if not damage and store.identity.get("node") != note["node"]:
                problems.append(f"{store.path} is not the data of {note['node']}")
    except (StoreError, Refused) as error:
        problems.append(str(error))
    return NodeCheck(note, keys, problems)


def check_files(folder: Path, note: reports.BackupNote, progress: ProgressCallback) -> list[str]:
    """Compare each file with its checksum, if it has one, and describe those that differ."""
    files, problems = checksums_of(note), []
    advance = start_step(progress, f"files of {note['node']}", len(files))
    for name, expected in files.items():
        path = folder / name
        try:
            if not path.is_file():
                problems.append(f"{path} is missing")
            elif describe_file(path) != expected:
                problems.append(f"{path} has a wrong checksum")
        except OSError as error:
            problems.append(f"cannot read {path}: {error.strerror}")
        advance(1)
    return problems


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
    """Print the problems of a node's backup, and return the exit code."""
    os.nice(10)
    problems = check_node(Path(folder), lambda _: None).problems
    print("; ".join(problems))
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
