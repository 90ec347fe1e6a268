"""Restores a data directory from a backup (see `server/snapshots/writing`).

A node detects that its directory was restored. It uses new actors, does not count toward read
quorums until it has synced, and merges its data with the other replicas (see `replica`, `rollback`,
`runs`). The same procedure therefore restores one node of a running ring or all nodes of a lost
one. A backup restored with another ring's configuration becomes part of that ring, and keeps
neither the addresses nor the secret of the original (see `convert`).
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from shlex import quote

from dynamo.core.base import reports
from dynamo.osutil.file_owners import make_files_private
from dynamo.osutil.fsync import make_directory, sync, write_synced
from dynamo.server.config import ConfigError, Settings, is_fileless
from dynamo.server.security.initial_keys import MissingNodeKey
from dynamo.server.security.keyring import RingSecret
from dynamo.server.snapshots.checksums import describe_file, drop_from_page_cache
from dynamo.server.snapshots.manifest import (
    CONFIG_FILE,
    DATA,
    MANIFEST,
    PART,
    RESTORED,
    SECRET,
    BackupError,
    Restored,
    checksums_of,
    read_manifest,
    read_restored,
    refuse_inside_backup,
)
from dynamo.storage import StoreError
from dynamo.storage.engines import (
    AUTO,
    ROCKSDB,
    ROCKSDB_ENVIRONMENT,
    TITLES,
    choose_engine,
    engine_of,
    has_rocksdb,
    rocksdb_setup,
)
from dynamo.storage.locking import copy_permissions, locked


def check(backup: Path, manifest: reports.BackupNote, settings: Settings) -> None:
    """Raise BackupError unless the backup can be restored to the node in `settings`."""
    if manifest["node"] != settings.name:
        raise BackupError(
            f"{backup} is a backup of node {manifest['node']}, but the configuration file is for "
            f"{settings.name}: a node can only be restored from its own backup"
        )
    if settings.durability == "memory":
        raise BackupError(f'{settings.name} keeps nothing on disk: its durability is "memory"')
    if os.path.ismount(settings.data_dir.resolve()):
        raise BackupError(
            f"{settings.data_dir} is a mount point, which cannot be replaced: set node.data_dir to "
            f"a directory in it, such as {settings.data_dir / settings.name}"
        )
    refuse_inside_backup(settings.data_dir)
    _check_engine(backup, settings.engine)


def _check_engine(backup: Path, wanted: str) -> None:
    saved = engine_of(backup / DATA)
    if saved == ROCKSDB and not has_rocksdb():  # so the node could not open the result either
        raise BackupError(
            f"{backup} is a RocksDB backup, but rocksdict is not installed. Convert a copy to "
            f"SQLite, and use NEW as the node's data directory:\n{rocksdb_setup()}\n  "
            f"{ROCKSDB_ENVIRONMENT}/bin/dynamo salvage {quote(str(backup))} --into NEW "
            "--engine sqlite"
        )
    if saved is not None and wanted not in (AUTO, saved):
        raise BackupError(
            f'{backup} is a {TITLES[saved]} backup, but node.engine is "{wanted}": set node.engine '
            f'to "{saved}", and repeat the command. To convert the node afterwards: '
            "dynamo docs disks#change-the-engine"
        )
    try:
        choose_engine(backup / DATA, wanted)
    except StoreError as error:
        raise BackupError(str(error)) from None


Converter = Callable[[Path], None]


def separate_ring_converter(backup: Path, settings: Settings, file: Path) -> Converter | None:
    """Return a function that converts the restored data for use in a separate ring.

    Returns None if the backup belongs to the ring in `settings`. Raises BackupError if neither is
    possible.
    """
    from dynamo.server.disk import separate_ring

    note = read_manifest(backup)
    if note["cluster"] == settings.label:
        return None  # whatever the state of the backup's own secret file
    secret = settings.secret_file
    try:
        own = separate_ring.secret_of_copy(settings, secret, backup / SECRET, backup / CONFIG_FILE)
        if own is None:
            return None
        layout = separate_ring.layout_of(settings)._replace(saved=note.get("members", ()))
        separate_ring.check(backup / DATA, settings.name, layout)
    except (separate_ring.RestoreError, StoreError) as error:
        raise BackupError(str(error)) from None

    def convert(data: Path) -> None:
        label = ring_label(settings, own)
        separate_ring.convert(data, settings.name, layout, lambda _: label)
        own.write(secret)

    return convert


def ring_label(settings: Settings, secret: RingSecret) -> str:
    """The label that the node's store must have once this is its secret (see `Settings`)."""
    return f"{settings.cluster.name}/{secret.id}, {settings.config.partitions} partitions"


def has_moved(backup: Path, settings: Settings) -> bool:
    """Whether the node's addresses are known to have changed since the backup."""
    from dynamo.server.disk import separate_ring

    try:
        return bool((backup / CONFIG_FILE).stat().st_size) and separate_ring.has_moved(
            settings, backup / CONFIG_FILE
        )
    except separate_ring.RestoreError, OSError:
        return False


def restore(
    backup: Path,
    data_dir: Path,
    secret: Path,
    on_copied: Callable[[int], None],
    convert: Converter | None = None,
    salvage: Callable[[Path], None] | None = None,
) -> Path | None:
    """Restore the data directory of a stopped node, and return where the old one was moved.

    `on_copied` is called with the size of each file. `salvage` creates a data directory from a
    corrupt backup, instead of the copy. For `convert`, see `separate_ring_converter`. After an
    error or an interrupt, the data directory and the secret file are as they were.
    """
    if data_dir.is_symlink():
        data_dir = data_dir.resolve()  # the data stays on the disk that the link leads to
    draft, note = data_dir.with_name(data_dir.name + PART), read_manifest(backup)
    if backup.resolve().is_relative_to(draft.resolve()):
        raise BackupError(f"restoring needs {draft} for its temporary files: move the backup")
    try:
        with ExitStack() as undo:
            shutil.rmtree(draft, ignore_errors=True)
            undo.callback(shutil.rmtree, draft, ignore_errors=True)
            make_directory(draft.parent)
            if salvage is not None:
                salvage(draft)
            else:
                _copy_data(backup, note, draft, on_copied)
            if not os.path.lexists(secret):
                undo.callback(_remove, secret)
            if convert is not None:
                convert(draft)
            elif not secret.exists():
                write_synced(secret, (backup / SECRET).read_bytes(), 0o600, replace=False)
            write_synced(draft / RESTORED, json.dumps(_source_of(note)))
            make_files_private(draft)
            copy_permissions(data_dir, draft)
            previous = _replace(data_dir, draft)
            undo.pop_all()
        sync(data_dir.parent)
    except OSError as error:
        raise BackupError(f"cannot write {error.filename or draft}: {error.strerror}") from None
    except (ValueError, StoreError, ConfigError) as error:
        raise BackupError(str(error)) from None
    return previous


def _remove(file: Path) -> None:
    with suppress(OSError):
        file.unlink()


def store_files(backup: Path) -> list[Path]:
    """The files of a backup's store. Some file servers add folders, which no store has."""
    return [path for path in (backup / DATA).iterdir() if path.is_file()]


def _copy_data(
    backup: Path, note: reports.BackupNote, draft: Path, on_copied: Callable[[int], None]
) -> None:
    """Copy the backup's store into a new directory, and compare each copy with its checksum."""
    checksums = {backup / name: expected for name, expected in checksums_of(note).items()}
    listed = [file for file in checksums if file.parent == backup / DATA]
    draft.mkdir(mode=0o700)
    for file in sorted({*listed, *store_files(backup)}):
        copy, expected = draft / file.name, checksums.get(file) or describe_file(file)
        # Copy rather than link, because the store continues to write to some files.
        try:
            shutil.copyfile(file, copy)
        except OSError as error:
            raise BackupError(f"cannot copy {file} to {draft}: {error.strerror}") from None
        sync(copy)
        drop_from_page_cache(copy)
        if describe_file(copy) != expected:
            raise BackupError(
                f"the copy of {file} in {draft} has a wrong checksum: check the disks"
            )
        on_copied(expected["bytes"])


def _replace(data_dir: Path, draft: Path) -> Path | None:
    """Rename `draft` to `data_dir`, and return where an existing directory was moved."""
    if not data_dir.exists():
        draft.rename(data_dir)
        return None
    previous = _free_name(data_dir)
    with locked(data_dir):  # the node may have been started during the copy
        try:
            data_dir.rename(previous)
            draft.rename(data_dir)
        finally:
            if not data_dir.exists():
                previous.rename(data_dir)
    return previous


def _source_of(note: reports.BackupNote) -> Restored:
    now_ms, run = time.time_ns() // 1_000_000, note.get("run", "")
    return {"wall_ms": now_ms, "node": note["node"], "cluster": note["cluster"], "run": run}


def other_runs(backup: Path, note: reports.BackupNote, data_dir: Path) -> list[Path]:
    """Return the directories that show other nodes being restored from another run of `backup`.

    These are backups next to this one, and restored data directories next to this node's, from
    which no node has started yet.
    """
    sources = {}
    for file in sorted(backup.resolve().parent.glob(f"*/{MANIFEST}")):
        with suppress(BackupError):
            sources[file.parent] = _source_of(read_manifest(file.parent))
    for file in sorted(data_dir.parent.glob(f"*/{RESTORED}")):
        with suppress(OSError, ValueError):
            if max(x.stat().st_mtime for x in file.parent.iterdir()) == file.stat().st_mtime:
                sources[file.parent] = read_restored(file.parent)
    own = _source_of(note)
    return [
        path
        for path, source in sources.items()
        if not path.name.endswith(PART) and ".before-" not in path.name
        if source["cluster"] == own["cluster"]
        if source["node"] != own["node"] and source["run"] != own["run"]
    ]


def _free_name(path: Path) -> Path:
    number = 1
    while (candidate := path.with_name(f"{path.name}.before-{number}")).exists():
        number += 1
    return candidate


def load_settings(file: Path, backup: Path = Path("BACKUP")) -> Settings:
    """Load a node's settings without creating a secret, which the backup may supply."""
    from dynamo.server.config import load

    if not file.exists() and not is_fileless(file, os.environ):
        saved = (backup if (backup / MANIFEST).exists() else backup / "NODE") / CONFIG_FILE
        raise ConfigError(
            f"there is no configuration file {file}: specify the node's file with -c FILE. If it "
            f"is lost, first copy {saved} to its place"
        )
    try:
        return load(file, os.environ, make=False, insecure=True)  # no port is opened
    except ConfigError as error:
        if not isinstance(error.__cause__, MissingNodeKey):
            raise
        raise ConfigError(
            f"{error}. Backups contain no private access keys, and a node needs a valid one to "
            f"rejoin its original ring. Put the file back, or {new_ring_advice(backup)}"
        ) from None


def new_ring_advice(backup: Path) -> str:
    """Return a clause on how to restore a backup without the access keys of its ring."""
    whole = backup.parent if (backup / MANIFEST).exists() else backup
    return (
        "restore all nodes into a separate ring, for which applications need new access keys: "
        f"`dynamo config init DIR --from-backup {quote(str(whole))} --secure`"
    )


def part_of(backup: Path, name: str) -> Path:
    """Return a node's part of a whole backup. Any other directory is taken to be the part."""
    parts = sorted(path.parent.name for path in backup.glob(f"*/{MANIFEST}"))
    if (backup / MANIFEST).exists() or not parts:
        return backup
    if not (backup / name).is_dir():
        raise BackupError(
            f"{backup} has parts of {', '.join(parts)}, but none of {name}. Use another backup. If "
            f"{name} was a member at the time, you can instead start it without data, after the "
            "other nodes"
        )
    return backup / name
