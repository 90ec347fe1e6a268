"""Reads and verifies the backups of a ring's nodes in one directory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from dynamo.admin.errors import Refused
from dynamo.admin.progress import Advance, ProgressCallback, start_step
from dynamo.client.formatting import join_words
from dynamo.core.base import groups, reports
from dynamo.core.values import dvv
from dynamo.operations.backups.check import check_files, check_rows, why_unchecked
from dynamo.operations.backups.coverage import NodeState, absent_members, find_gaps
from dynamo.operations.backups.keys import SalvageTotals, merged_keys
from dynamo.operations.backups.ring_identity import RingIdentity, stored_ring
from dynamo.operations.backups.stores import (
    find_stores,
    nodes_with_losses,
    open_stores,
    time_of_stores,
)
from dynamo.server.snapshots.manifest import BackupError, CannotCheck, read_manifest
from dynamo.storage import StoreError
from dynamo.storage.engines import ROCKSDB_PYTHON, EngineMissing

if TYPE_CHECKING:
    from dynamo.storage.salvage import SalvageReader


class Coverage(NamedTuple):
    """What a backup contains, and what is wrong with it."""

    notes: list[reports.BackupNote]
    keys: Counter[bytes]  # live keys by bucket
    problems: list[str]
    is_readable: bool  # no part is damaged, although some may be missing
    unchecked: list[str]  # what this machine could not check


class BackupReader:
    """The backups of a ring's nodes in one directory. `check_files` and `read` fill `gaps`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.stores = find_stores(directory)
        self.gaps: list[str] = []
        self.unchecked: list[str] = []  # what this machine could not check
        self.is_damaged = False
        self.ring: RingIdentity | None = None  # set by `read`
        self.nodes_with_losses: list[str] = []  # likewise; their backups can still be intact
        self.notes: dict[Path, reports.BackupNote] = {}  # by the node's directory
        for path in self.stores.values():
            with suppress(BackupError):  # a stopped node's directory has no note
                self.notes[path.parent] = read_manifest(path.parent)
        self.taken_ms = time_of_stores(self.stores.values())

    def add_damage(self, problems: list[str]) -> None:
        self.gaps += problems
        self.is_damaged |= bool(problems)

    def add_error(self, error: BaseException) -> None:
        """Record an error as damage, unless it is this machine's fault."""
        if not (why := why_unchecked(error)):
            self.add_damage([str(error)])
        elif why not in self.unchecked:
            self.unchecked.append(why)

    def check_files(self, progress: ProgressCallback) -> None:
        """Compare the files with their checksums."""
        for folder, note in self.notes.items():
            try:
                self.add_damage(check_files(folder, note, progress))
            except CannotCheck as error:
                self.add_error(error)

    def read(self, advance: Advance) -> Iterator[tuple[bytes, list[dvv.Value]]]:
        """Yield each key with the values that were live when the backup was taken."""
        with open_stores(self.stores, None, False) as readers:
            if len({store.identity.get("cluster") for store in readers.values()} - {None}) > 1:
                raise Refused(
                    f"{self._directory} holds the data of more than one ring: specify one"
                )
            self.ring = stored_ring(readers.values())
            self.nodes_with_losses = nodes_with_losses(readers)
            for store in readers.values():
                self.add_damage(check_rows(store, 0, advance)[1])
            self.gaps += find_gaps([*self.notes.values()], _states(readers))
            for full, values, _ in merged_keys(
                readers, SalvageTotals(), False, advance, self.taken_ms
            ):
                yield full, values


def _states(readers: Mapping[str, SalvageReader]) -> dict[str, NodeState]:
    return {x.identity.get("node", name): NodeState.of(x) for name, x in readers.items()}


def read_states(directory: Path) -> dict[str, NodeState]:
    """Read the state of each node in a backup. Raises StoreError, BackupError or a client error."""
    stores = find_stores(directory)
    with suppress(EngineMissing), open_stores(stores, None, False) as readers:
        return _states(readers)
    notes = [read_manifest(store.parent) for store in stores.values()]
    try:
        return {note["node"]: NodeState.unpack(note["state"]) for note in notes}
    except KeyError, ValueError:
        raise CannotCheck(f"that needs rocksdict, on Python {ROCKSDB_PYTHON}") from None


def verify_backup(directory: Path, progress: ProgressCallback) -> Coverage:
    """Check the checksums, read every key, and check that every partition is covered."""
    backup = BackupReader(directory)
    for store in backup.stores.values():
        try:
            read_manifest(store.parent)
        except BackupError as error:
            backup.add_error(error)
    is_identified = not backup.unchecked  # otherwise, a part may only seem to be absent
    backup.check_files(progress)
    notes = [*backup.notes.values()]
    # Unless it was fetched, the backup of one node is judged by its partitions alone.
    is_one_node = len(notes) == 1 and (directory in backup.notes or "run" not in notes[0])
    absent = absent_members(notes) if is_identified else []
    if absent and not (is_one_node and "files" not in notes[0]):
        backup.gaps.append(f"there is no backup of {join_words(absent)}")
    counts: Counter[bytes] = Counter()
    try:
        if not backup.unchecked:
            for full, _ in backup.read(start_step(progress, "rows read", None)):
                counts[groups.split(full).bucket] += 1
    except (StoreError, MemoryError) as error:
        backup.add_error(error)
    return Coverage(notes, counts, backup.gaps, not backup.is_damaged, backup.unchecked)
