"""Copies the readable rows of an offline store into a new one, and describes what is missing."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from dynamo.admin.errors import Refused
from dynamo.admin.progress import Advance, ProgressCallback, start_step
from dynamo.client.formatting import join_words
from dynamo.core.base import spaces
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.values.records import intact
from dynamo.operations.backups.keys import KEY_SPACES, OfflineView, SalvageTotals
from dynamo.operations.backups.stores import (
    find_stores,
    nodes_with_losses,
    open_stores,
    time_of_stores,
)
from dynamo.osutil.file_owners import acting_as, check_links, owner_of
from dynamo.osutil.fsync import make_directory

if TYPE_CHECKING:
    from dynamo.storage.salvage import MissingRange, SalvageReader


class UnreadableData(NamedTuple):
    """What could not be read from the stores."""

    rows: int
    ranges: list[tuple[str, MissingRange]]  # by node; user data only
    uncounted: list[str]  # nodes whose losses cannot be counted
    older: int  # rows of which an earlier version is readable
    any: bool
    files: Sequence[str] = ()  # those of backups that are missing or have a wrong checksum

    @classmethod
    def of(
        cls, readers: Mapping[str, SalvageReader], progress: ProgressCallback, is_copy: bool = False
    ) -> UnreadableData:
        """`is_copy` omits the losses that a store has recorded, because its copy keeps those."""
        stores = readers.values()
        recorded = [] if is_copy else nodes_with_losses(readers)
        files = [str(file) for store in stores for file in _changed_files(store.path, progress)]
        return cls(
            sum(store.count_lost() for store in stores),
            [
                (name, missing)
                for name, store in readers.items()
                for missing in store.missing()
                if missing.space in KEY_SPACES
            ],
            [name for name, store in readers.items() if store.is_partial or name in recorded],
            sum(len(store.stale) for store in stores),
            bool(files or recorded) or any(store.gaps or store.is_partial for store in stores),
            files,
        )


def _changed_files(store: Path, progress: ProgressCallback) -> Iterator[Path]:
    """Yield the files of a store that do not match the checksums of its backup, if it has any."""
    from dynamo.server.snapshots.checksums import describe_file
    from dynamo.server.snapshots.manifest import BackupError, checksums_of, read_manifest
    from dynamo.storage.contract import is_machine_fault

    folder = store.absolute().parent
    try:
        checksums = checksums_of(read_manifest(folder))
    except BackupError:
        return
    advance = start_step(progress, f"files of {folder.name}", len(checksums))
    for name, expected in checksums.items():
        path = folder / name
        try:
            if path.parent == store.absolute() and describe_file(path) != expected:
                yield path
        except OSError as error:
            if is_machine_fault(error):
                raise
            yield path
        advance(1)


def salvage_store(
    directory: Path, into: Path, older: bool, progress: ProgressCallback, engine: str | None = None
) -> tuple[SalvageTotals, UnreadableData]:
    """Copy the readable rows of one node's store into a new data directory.

    `engine` defaults to that of the source.
    """
    from dynamo.server.snapshots.manifest import MANIFEST, BackupError, refuse_inside_backup
    from dynamo.storage.engines import AUTO, choose_engine, require_engine
    from dynamo.storage.locking import copy_permissions
    from dynamo.storage.offline import write_store

    stores = find_stores(directory)
    if len(stores) > 1:
        raise Refused(
            f"--into requires a single node, but found {join_words(stores)}: specify one node's "
            "directory, or omit --into to print the keys of all"
        )
    ((name, path),) = stores.items()
    target = into.absolute()
    if target.exists() or target.is_symlink():
        raise Refused(f"{into} already exists: choose a new directory", code="already_exists")
    if path.resolve() in target.resolve().parents:
        raise Refused(f"{into} is inside the source directory, which must not be modified")
    try:
        refuse_inside_backup(into)
    except BackupError as error:
        raise Refused(str(error)) from None
    require_engine([path])
    choose_engine(target, engine or AUTO)
    check_links(path)
    is_backup = (path.parent / MANIFEST).exists()  # otherwise the result replaces the source
    owner = owner_of(target) if is_backup else owner_of(path, target)
    make_directory(target.parent)
    totals = SalvageTotals()
    with acting_as(owner), open_stores(stores, target.parent, older) as readers:
        store = readers[name]
        _count_keys(store, totals, start_step(progress, "keys checked"))
        advance = start_step(progress, "rows written and read back", 2 * store.count)
        write_store(store, target, engine or store.engine, advance)
        if not is_backup:
            copy_permissions(path, target)
        return totals, UnreadableData.of(readers, progress, is_copy=True)


def _count_keys(store: SalvageReader, totals: SalvageTotals, advance: Advance) -> None:
    """Count the keys with a value that a node could serve from a store, and its corrupt rows."""
    at_ms, view = time_of_stores([store.path]) or int(time.time() * 1000), OfflineView([store])
    for space in (spaces.OBJECTS, spaces.HINTS):
        for storage_key, record in store.rows(space):
            advance(1)
            if not intact(storage_key, record):
                totals.corrupt_keys.append(full_key_of(storage_key))
            elif space == spaces.OBJECTS:
                totals.keys += view.has_value(storage_key, record, at_ms)
