"""Writes and reads the backup of one node. `restore` makes a data directory from it.

    INTO/                     chosen by the caller, on the node's machine
      n1/ backup.json         node, time and size; written last, so it marks a complete backup
          data/               a checkpoint of the store
          node.toml           the node's configuration file
          cluster.secret      the secret that authenticates client contexts
      n2/ ...

A checkpoint is taken between two steps, so it contains whole transactions, including ring state and
hints. On the same file system RocksDB's tables are hard links, which take no extra space until the
store replaces them. A SQLite database is copied.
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
from typing import Any, Protocol, runtime_checkable

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.messages import INVALID, Message
from dynamo.fsync import make_directory, sync, write_synced
from dynamo.server.backup_destination import BackupError as BackupError
from dynamo.server.config import ConfigError, Settings, is_fileless, read_file
from dynamo.storage import Store, StoreError
from dynamo.textfile import read_text

log = logging.getLogger("dynamo.server")

MANIFEST, DATA, CONFIG_FILE, SECRET = "backup.json", "data", "node.toml", "cluster.secret"
STAGING_DIR = "backup.part"  # in the node's data directory while a backup is being written
PART = ".part"  # suffix of an incomplete directory


def secret_path(file: Path) -> Path:
    """The path of the secret file that a node's configuration file refers to."""
    named = read_file(file, os.environ).get("cluster", {}).get("secret_file")
    named = os.environ.get("DYNAMO_CLUSTER_SECRET_FILE", named or SECRET)
    return file.resolve().parent / named


# --- backing up -----------------------------------------------------------------------------------


Finish = Callable[[], reports.Backup]


class Snapshot(Protocol):
    """The state of a store at one moment, which any thread can save to a new directory."""

    def save(self, target: Path) -> None: ...

    def close(self) -> None: ...


@runtime_checkable
class Snapshots(Protocol):
    """A store whose `checkpoint` is slow, but which can keep its state while that is copied."""

    def snapshot(self) -> Snapshot: ...


class _Staged:
    """A checkpoint in the data directory, as a snapshot."""

    def __init__(self, store: Store, path: Path) -> None:
        store.checkpoint(path)
        self._path = path

    def save(self, target: Path) -> None:
        _move_checkpoint(self._path, target)

    def close(self) -> None:
        shutil.rmtree(self._path, ignore_errors=True)


def begin(
    store: Store, settings: Settings, file: Path, into: str, contents: reports.BackupContents
) -> Finish:
    """Checkpoint the node for `into`/NAME, and return a function that finishes the backup.

    That function can run in any thread, and returns the contents of `backup.json`, including the
    extra fields in `contents`. Both steps raise BackupError.

    The node is blocked during this call, so it only hard-links the tables next to the store, or
    starts a read transaction. Copying can take minutes, and happens in the second step.
    """
    folder = Path(into)
    if not folder.is_absolute():
        raise BackupError(f"{into!r} is not an absolute path")
    began = time.monotonic()
    checkpoint = settings.data_dir / STAGING_DIR  # on the file system of the store, so never copied
    try:
        shutil.rmtree(checkpoint, ignore_errors=True)  # left by a node that crashed during a backup
        snapshot = store.snapshot() if isinstance(store, Snapshots) else _Staged(store, checkpoint)
    except OSError as error:
        raise _cannot_write(checkpoint, error) from None
    except StoreError as error:
        raise BackupError(str(error)) from None
    return partial(_finish, snapshot, folder, settings, file, contents, began)


def _cannot_write(path: Path, error: Exception) -> BackupError:
    where, why = getattr(error, "filename", None), getattr(error, "strerror", None)
    return BackupError(f"cannot write {where or path}: {why or error}")


def _finish(
    snapshot: Snapshot,
    folder: Path,
    settings: Settings,
    file: Path,
    contents: reports.BackupContents,
    began: float,
) -> reports.Backup:
    """Save a snapshot at its destination, and add the backup's other files.

    The node accesses the destination only here, because that disk may be unresponsive.
    """
    target, draft = folder / settings.name, folder / (settings.name + PART)
    try:
        if target.exists():
            raise BackupError(f"{target} already exists: choose another directory, or remove it")
        make_directory(folder)
        shutil.rmtree(draft, ignore_errors=True)
        draft.mkdir(mode=0o700)
        snapshot.save(draft / DATA)
        configuration, secret = _read_settings(file)
        write_synced(draft / CONFIG_FILE, configuration)
        write_synced(draft / SECRET, secret, 0o600)
        manifest: reports.BackupNote = {
            "node": settings.name,
            "cluster": settings.label,
            "wall_ms": time.time_ns() // 1_000_000,
            "bytes": size_of(draft),
            "keys": contents["keys"],
            "ring_version": contents["ring_version"],
            "took_ms": round((time.monotonic() - began) * 1000),
        }
        write_synced(draft / MANIFEST, json.dumps(manifest, indent=1) + "\n")
        draft.rename(target)
        sync(target.parent)
    except (OSError, ValueError) as error:
        raise _cannot_write(draft, error) from None
    except StoreError as error:
        shutil.rmtree(draft, ignore_errors=True)
        raise BackupError(str(error)) from None
    finally:
        snapshot.close()
    return {**manifest, "path": str(target)}


def _move_checkpoint(checkpoint: Path, target: Path) -> None:
    """Move a checkpoint. Across file systems or mounts, copy and sync its files."""
    try:
        checkpoint.rename(target)
        return
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
    target.mkdir(mode=0o700)
    for file in sorted(checkpoint.iterdir()):
        shutil.copyfile(file, target / file.name)
        sync(target / file.name)
    sync(target)
    shutil.rmtree(checkpoint)


def no_backup(into: str) -> Finish:
    """The backup handler of a node that has no store to back up."""
    raise BackupError("this node cannot write a backup")


class BackupRunner:
    """Runs requested backups. Each starts between two steps and finishes in a thread."""

    __slots__ = ("_begin", "_thread", "responses")

    def __init__(self, begin: Callable[[str], Finish]) -> None:
        self._begin = begin
        self._thread: Thread | None = None
        self.responses: deque[tuple[Any, Message]] = deque()  # (client, message), to be sent

    def start(
        self, client: Any, req: int, into: str, then: Callable[[reports.Backup], object] = dict
    ) -> None:
        """Back up the store, unless a backup is in progress. `then` builds the response."""
        if self._thread is not None and self._thread.is_alive():
            self.respond(client, req, BackupError("another backup of this node is being written"))
            return
        try:
            finish = self._begin(into)
        except BackupError as error:
            self.respond(client, req, error)
            return

        def run() -> None:
            try:
                manifest = finish()
                log.info("backup written", extra={"data": {"into": into}})
                self.respond(client, req, then(manifest))
            except (BackupError, OSError) as error:
                self.respond(client, req, error)

        self._thread = Thread(target=run, daemon=True)
        self._thread.start()

    def respond(self, client: Any, req: int, outcome: object) -> None:
        """Queue an error, bytes or a report for the client."""
        if isinstance(outcome, Exception):
            self.responses.append((client, m.Failed(req, INVALID, str(outcome))))
        else:
            body = outcome if isinstance(outcome, bytes) else msgspec.json.encode(outcome)
            self.responses.append((client, m.StatusIs(req, body)))


def size_of(folder: Path) -> int:
    """The total size in bytes of the files in a directory."""
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())


def _read_settings(file: Path) -> tuple[bytes, bytes]:
    """The configuration and secret files, which may have changed since the node started."""
    try:
        configuration = b"" if is_fileless(file, os.environ) else file.read_bytes()
        return configuration, secret_path(file).read_bytes()
    except (OSError, ValueError, ConfigError) as error:
        raise BackupError(f"cannot read {file} or its secret file: {error}") from None


# --- reading --------------------------------------------------------------------------------------


def read_manifest(backup: Path) -> reports.BackupNote:
    """Read `backup.json`. Raises BackupError if the directory is not a complete backup."""
    try:
        return msgspec.json.decode(read_text(backup / MANIFEST), type=reports.BackupNote)
    except FileNotFoundError:
        pass
    except (OSError, ValueError) as error:
        raise BackupError(f"cannot read {backup / MANIFEST}: {error}") from None
    inside = sorted(path.parent.name for path in backup.glob(f"*/{MANIFEST}"))
    if inside:
        raise BackupError(
            f"{backup} holds backups of {', '.join(inside)}: specify one of these subdirectories"
        )
    raise BackupError(f"{backup} is not a complete backup: it has no {MANIFEST}")
