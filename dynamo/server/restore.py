"""Restores a data directory from a backup (see `backup`).

A node detects that its directory was restored. It uses new actors, does not count toward read
quorums until it has synced, and merges its data with the other replicas (see `replica`, `rollback`,
`runs`). The same procedure therefore restores one node of a running ring or all nodes of a lost
one. A backup restored with another ring's configuration becomes part of that ring, and keeps
neither the addresses nor the secret of the original (see `convert`).
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from dynamo.core.base import reports
from dynamo.fsync import make_directory, sync, write_synced
from dynamo.server.backup import CONFIG_FILE, DATA, MANIFEST, PART, RESTORED, SECRET, BackupError
from dynamo.server.config import ConfigError, Settings, is_fileless
from dynamo.storage import StoreError
from dynamo.storage.engines import choose_engine


def check(backup: Path, manifest: reports.BackupNote, settings: Settings) -> None:
    """Raise BackupError unless the backup can be restored to the node in `settings`."""
    if manifest["node"] != settings.name:
        raise BackupError(
            f"{backup} is a backup of node {manifest['node']}, but the configuration file is for "
            f"{settings.name}: a node can only be restored from its own backup"
        )
    if settings.durability == "memory":
        raise BackupError(f'{settings.name} keeps nothing on disk: its durability is "memory"')
    try:
        choose_engine(backup / DATA, settings.engine)
    except StoreError as error:
        raise BackupError(str(error)) from None


Converter = Callable[[Path], None]


def separate_ring_converter(backup: Path, settings: Settings, file: Path) -> Converter | None:
    """Return a function that converts the restored data for use in a separate ring.

    Returns None if the backup belongs to the ring in `settings`. Raises BackupError if neither is
    possible.
    """
    from dynamo.server import separate_ring

    secret = settings.secret_file
    try:
        own = separate_ring.secret_of_copy(settings, secret, backup / SECRET, backup / CONFIG_FILE)
        if own is None:
            return None
        layout = separate_ring.layout_of(settings)
        separate_ring.check(backup / DATA, settings.name, layout)
    except (separate_ring.RestoreError, StoreError) as error:
        raise BackupError(str(error)) from None

    def convert(data: Path) -> None:
        own.write(secret)
        label = load_settings(file).label  # the secret is part of it
        separate_ring.convert(data, settings.name, layout, lambda _: label)

    return convert


def has_moved(backup: Path, settings: Settings) -> bool:
    """Whether the node's addresses are known to have changed since the backup."""
    from dynamo.server import separate_ring

    try:
        return bool((backup / CONFIG_FILE).stat().st_size) and separate_ring.has_moved(
            settings, backup / CONFIG_FILE
        )
    except (separate_ring.RestoreError, OSError):
        return False


def restore(
    backup: Path,
    data_dir: Path,
    secret: Path,
    on_copied: Callable[[int], None],
    convert: Converter | None = None,
) -> Path | None:
    """Restore the data directory of a stopped node, and return where the old one was moved.

    `on_copied` is called with the size of each file. The directory appears only when it is
    complete. For `convert`, see `separate_ring_converter`.
    """
    draft = data_dir.with_name(data_dir.name + PART)
    previous: Path | None = None
    try:
        shutil.rmtree(draft, ignore_errors=True)
        make_directory(draft.parent)
        draft.mkdir(mode=0o700)
        for file in sorted((backup / DATA).iterdir()):
            # Copy rather than link, because the store continues to write to some files.
            shutil.copyfile(file, draft / file.name)
            sync(draft / file.name)
            on_copied(file.stat().st_size)
        if convert is not None:
            convert(draft)
        elif not secret.exists():
            write_synced(secret, (backup / SECRET).read_bytes(), 0o600, replace=False)
        write_synced(draft / RESTORED, str(time.time_ns() // 1_000_000))
        sync(draft)
        if data_dir.exists():
            previous = _free_name(data_dir)
            data_dir.rename(previous)
        draft.rename(data_dir)
        sync(data_dir.parent)
    except OSError as error:
        raise BackupError(f"cannot write {error.filename or draft}: {error.strerror}") from None
    except (ValueError, StoreError, ConfigError) as error:
        raise BackupError(str(error)) from None
    return previous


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
    return load(file, os.environ, make=False, insecure=True)  # no port is opened
