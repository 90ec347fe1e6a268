"""Backing up a node, and restoring a data directory from a backup.

    INTO/                     chosen by the caller, on the node's machine
      n1/ backup.json         node, time and size; written last, so it marks a complete backup
          data/               a checkpoint of the store
          node.toml           the node's configuration file
          cluster.secret      the secret that authenticates client contexts
      n2/ ...

A checkpoint is taken between two steps, so it contains whole transactions, including ring state and
hints. On the same file system its tables are hard links, which take no extra space until the store
replaces them.

A node detects that its directory was restored. It uses new actors, does not count toward read
quorums until it has synced, and merges its data with the other replicas (see `replica`, `rollback`,
`rocks`). The same procedure therefore restores one node of a running ring or all nodes of a lost
one. A backup restored with another ring's configuration becomes part of that ring, and keeps
neither the addresses nor the secret of the original (see `rehome`).
"""

from __future__ import annotations

import errno
import json
import logging
import os
import shutil
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Any

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.messages import INVALID, Message
from dynamo.server.config import ConfigError, Settings, is_fileless, read_file
from dynamo.storage import Store, StoreError
from dynamo.storage.synced import sync, write_synced

log = logging.getLogger("dynamo.server")

NOTE, DATA, FILE, SECRET = "backup.json", "data", "node.toml", "cluster.secret"
LEFT = "backup.part"  # in the node's data directory while a backup is being written
PART = ".part"  # suffix of an incomplete directory


class BackupError(Exception):
    """A backup or restore failed. The message says why and what to do."""


def secret_of(file: Path) -> Path:
    """The path of the secret file that a node's configuration file refers to."""
    named = read_file(file, os.environ).get("cluster", {}).get("secret_file")
    named = os.environ.get("DYNAMO_CLUSTER_SECRET_FILE", named or SECRET)
    return file.resolve().parent / named


# --- backing up -----------------------------------------------------------------------------------


Finish = Callable[[], reports.Backup]


def begin(
    store: Store, settings: Settings, file: Path, into: str, about: reports.BackupContents
) -> Finish:
    """Checkpoint the node for `into`/NAME, and return a function that finishes the backup.

    That function can run in any thread, and returns the contents of `backup.json`, including the
    extra fields in `about`. Both steps raise BackupError.

    The node is blocked during this call, so it only hard-links the tables next to the store.
    Copying them to another file system can take minutes, and happens in the second step.
    """
    folder = Path(into)
    if not folder.is_absolute():
        raise BackupError(f"{into!r} is not an absolute path")
    began = time.monotonic()
    near = settings.data_dir / LEFT  # on the file system of the store, so never copied
    try:
        shutil.rmtree(near, ignore_errors=True)  # left by a node that crashed during a backup
        store.checkpoint(near)
    except OSError as error:
        raise _cannot_write(near, error) from None
    except StoreError as error:
        raise BackupError(str(error)) from None
    return partial(_finish, near, folder, settings, file, about, began)


def _cannot_write(path: Path, error: Exception) -> BackupError:
    where, why = getattr(error, "filename", None), getattr(error, "strerror", None)
    return BackupError(f"cannot write {where or path}: {why or error}")


def _finish(
    near: Path,
    folder: Path,
    settings: Settings,
    file: Path,
    about: reports.BackupContents,
    began: float,
) -> reports.Backup:
    """Move a checkpoint to its destination, and add the backup's other files.

    The node accesses the destination only here, because that disk may be unresponsive.
    """
    target, draft = folder / settings.name, folder / (settings.name + PART)
    try:
        if target.exists():
            raise BackupError(f"{target} already exists: choose another directory, or remove it")
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        shutil.rmtree(draft, ignore_errors=True)
        draft.mkdir(mode=0o700)
        _bring(near, draft / DATA)
        configuration, secret = _read_settings(file)
        (draft / FILE).write_bytes(configuration)
        _write_secret(secret, draft / SECRET)
        note: reports.BackupNote = {
            "node": settings.name,
            "cluster": settings.label,
            "wall_ms": time.time_ns() // 1_000_000,
            "bytes": size_of(draft),
            **about,
            "took_ms": round((time.monotonic() - began) * 1000),
        }
        write_synced(draft / NOTE, json.dumps(note, indent=1) + "\n")
        draft.rename(target)
        sync(target.parent)
    except (OSError, ValueError) as error:
        raise _cannot_write(draft, error) from None
    finally:
        shutil.rmtree(near, ignore_errors=True)
    return {**note, "path": str(target)}


def _bring(near: Path, target: Path) -> None:
    """Move a checkpoint. Across file systems or mounts, copy and sync its files."""
    try:
        near.rename(target)
        return
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
    target.mkdir(mode=0o700)
    for file in sorted(near.iterdir()):
        shutil.copyfile(file, target / file.name)
        sync(target / file.name)
    sync(target)
    shutil.rmtree(near)


def no_backup(into: str) -> Finish:
    """The backup handler of a node that has no store to back up."""
    raise BackupError("this node cannot write a backup")


class Saver:
    """Runs requested backups. Each starts between two steps and finishes in a thread."""

    __slots__ = ("_begin", "_thread", "answers")

    def __init__(self, begin: Callable[[str], Finish]) -> None:
        self._begin = begin
        self._thread: Thread | None = None
        self.answers: deque[tuple[Any, Message]] = deque()  # (client, message), to be sent

    def save(self, client: Any, req: int, into: str) -> None:
        """Back up the store to a directory, unless a backup is already in progress."""
        if self._thread is not None and self._thread.is_alive():
            self._answer(client, req, BackupError("another backup of this node is being written"))
            return
        try:
            finish = self._begin(into)
        except BackupError as error:
            self._answer(client, req, error)
            return

        def save() -> None:
            try:
                note = finish()
                log.info("backup written", extra={"data": {"into": into}})
                self._answer(client, req, note)
            except BackupError as error:
                self._answer(client, req, error)

        self._thread = Thread(target=save, daemon=True)
        self._thread.start()

    def _answer(self, client: Any, req: int, what: reports.Backup | BackupError) -> None:
        if isinstance(what, BackupError):
            self.answers.append((client, m.Failed(req, INVALID, str(what), 0, 0, [], [], 0, 0)))
        else:
            self.answers.append((client, m.StatusIs(req, msgspec.json.encode(what))))


def size_of(folder: Path) -> int:
    """The total size in bytes of the files in a directory."""
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())


def _read_settings(file: Path) -> tuple[bytes, bytes]:
    """The configuration and secret files, which may have changed since the node started."""
    try:
        configuration = b"" if is_fileless(file, os.environ) else file.read_bytes()
        return configuration, secret_of(file).read_bytes()
    except (OSError, ValueError, ConfigError) as error:
        raise BackupError(f"cannot read {file} or its secret file: {error}") from None


def _write_secret(secret: bytes, target: Path) -> None:
    with open(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(secret)


# --- restoring ------------------------------------------------------------------------------------


def read_note(backup: Path) -> reports.BackupNote:
    """Read `backup.json`. Raises BackupError if the directory is not a complete backup."""
    try:
        note: reports.BackupNote = json.loads((backup / NOTE).read_text())
        return note
    except FileNotFoundError:
        pass
    except (OSError, ValueError) as error:
        raise BackupError(f"cannot read {backup / NOTE}: {error}") from None
    inside = sorted(found.parent.name for found in backup.glob(f"*/{NOTE}"))
    if inside:
        raise BackupError(
            f"{backup} holds backups of {', '.join(inside)}: specify one of these subdirectories"
        )
    raise BackupError(f"{backup} is not a complete backup: it has no {NOTE}")


def check(backup: Path, note: reports.BackupNote, settings: Settings) -> None:
    """Raise BackupError unless the backup can be restored to the node in `settings`."""
    if note["node"] != settings.name:
        raise BackupError(
            f"{backup} is a backup of node {note['node']}, but the configuration file is for "
            f"{settings.name}: a node can only be restored from its own backup"
        )
    if settings.durability == "memory":
        raise BackupError(f'{settings.name} keeps nothing on disk: its durability is "memory"')


Settle = Callable[[Path], None]


def own_ring(backup: Path, settings: Settings, file: Path) -> Settle | None:
    """Return a function that converts the restored data for use in a separate ring.

    Returns None if the backup belongs to the ring in `settings`. Raises BackupError if neither is
    possible.
    """
    from dynamo.server import rehome

    secret = secret_of(file)
    try:
        own = rehome.secret_of_copy(settings, secret, backup / SECRET, backup / FILE)
        if own is None:
            return None
        shape = rehome.shape_of(settings)
        rehome.check(backup / DATA, settings.name, shape)
    except (rehome.Unfit, StoreError) as error:
        raise BackupError(str(error)) from None

    def settle(data: Path) -> None:
        own.write(secret)
        label = settings_of(file).label  # the secret is part of it
        rehome.rehome(data, settings.name, shape, lambda _: label)

    return settle


def has_moved(backup: Path, settings: Settings) -> bool:
    """Whether the node's addresses are known to have changed since the backup."""
    from dynamo.server import rehome

    try:
        return bool((backup / FILE).stat().st_size) and rehome.has_moved(settings, backup / FILE)
    except (rehome.Unfit, OSError):
        return False


def restore(
    backup: Path,
    data_dir: Path,
    secret: Path,
    copied: Callable[[int], None],
    settle: Settle | None = None,
) -> Path | None:
    """Restore the data directory of a stopped node, and return where the old one was moved.

    `copied` is called with the size of each file. The directory appears only when it is complete.
    For `settle`, see `own_ring`.
    """
    draft = data_dir.with_name(data_dir.name + PART)
    aside: Path | None = None
    try:
        shutil.rmtree(draft, ignore_errors=True)
        draft.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        draft.mkdir(mode=0o700)
        for file in sorted((backup / DATA).iterdir()):
            # Copy rather than link, because the store continues to write to some files.
            shutil.copyfile(file, draft / file.name)
            sync(draft / file.name)
            copied(file.stat().st_size)
        if settle is not None:
            settle(draft)
        elif not secret.exists():
            _write_secret((backup / SECRET).read_bytes(), secret)
            sync(secret)
        sync(draft)
        if data_dir.exists():
            aside = _free_name(data_dir)
            data_dir.rename(aside)
        draft.rename(data_dir)
        sync(data_dir.parent)
    except OSError as error:
        raise BackupError(f"cannot write {error.filename or draft}: {error.strerror}") from None
    except (ValueError, StoreError, ConfigError) as error:
        raise BackupError(str(error)) from None
    return aside


def _free_name(path: Path) -> Path:
    number = 1
    while (found := path.with_name(f"{path.name}.before-{number}")).exists():
        number += 1
    return found


def settings_of(file: Path) -> Settings:
    """Load a node's settings without creating a secret, which the backup may supply."""
    from dynamo.server.config import load

    if not file.exists() and not is_fileless(file, os.environ):
        raise ConfigError(
            f"there is no configuration file {file}: you can use the copy in the backup"
        )
    return load(file, os.environ, make=False, insecure=True)  # no port is opened
