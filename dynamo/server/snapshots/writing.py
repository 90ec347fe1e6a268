"""Writes the backup of one node. `operations/backups/restore` makes a data directory from it.

    INTO/                     chosen by the caller, on the node's machine
      n1/ backup.json         node, run, time, size and checksums
          data/               a checkpoint of the store
          node.toml           the node's configuration file
          cluster.secret      the secret that authenticates client contexts
      n2/ ...

A node's directory is named n1.part until it is complete and verified. The node removes that
draft after a failure, or at its next start.

A checkpoint is taken between two steps, so it contains whole transactions, including ring state and
hints. On the same file system RocksDB's tables are hard links, which take no extra space until the
store replaces them. If link(2) fails with ENOTSUP or EXDEV, RocksDB copies them during the
checkpoint. Any other error fails the backup, including EPERM, which Linux returns for most file
systems without hard links. A SQLite database is copied.
"""

from __future__ import annotations

import ctypes
import errno
import json
import logging
import os
import shutil
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread
from typing import Any, NamedTuple, Protocol, cast, runtime_checkable

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.messages import INVALID, Message
from dynamo.osutil.fsync import make_directory, sync, write_synced
from dynamo.server.config import ConfigError, Settings, is_fileless, read_file
from dynamo.server.security.keyring import RingSecret
from dynamo.server.snapshots.checksums import TableChecksums, describe_file
from dynamo.server.snapshots.destination import check_destination
from dynamo.server.snapshots.manifest import (
    CONFIG_FILE,
    DATA,
    MANIFEST,
    PART,
    SECRET,
    BackupError,
    CannotCheck,
    read_restored,
)
from dynamo.server.snapshots.space import (
    NoSpace,
    copy_files,
    describe_disk,
    require_space,
    workspace_of,
)
from dynamo.storage import Store, StoreError
from dynamo.storage.disk_store import DiskStore

log = logging.getLogger("dynamo.server")

STAGING_DIR = "backup.part"  # in the node's data directory while a backup is being written
DRAFT_RECORD = "backup.draft"  # in the data directory meanwhile: the path of the draft
CORRUPT_EXIT_CODE = 5  # of the process that checks a backup
NICENESS = 10  # of the thread that writes a backup, and of the process that checks it
LINK_FAILED = "while link file to"  # in RocksDB's error
DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS, errno.ENOENT)
DAMAGED = "If the node's own store is corrupt, run `dynamo repair --scrub` before the next backup"


def secret_path(file: Path) -> Path:
    """The path of the secret file that a node's configuration file refers to."""
    named = read_file(file, os.environ).get("cluster", {}).get("secret_file")
    named = os.environ.get("DYNAMO_CLUSTER_SECRET_FILE", named or SECRET)
    return file.resolve().parent / named


Finish = Callable[[], reports.Backup]


class BackupOrder(NamedTuple):
    """What a caller has asked a node to back up."""

    into: str
    run: str = ""  # the id of the run, if the backup is part of one
    is_prepared: bool = False  # the node has removed no data since the run began
    nodes: Sequence[str] = ()  # all nodes of the run
    is_fetched: bool = False  # the caller copies the backup, and verifies its copy
    checksums: TableChecksums | None = None  # those from the node's previous backup


class Snapshot(Protocol):
    """The state of a store at one moment, which any thread can save to a new directory."""

    def save(self, target: Path, require_space: Callable[[int], None]) -> None: ...

    def close(self) -> None: ...


@runtime_checkable
class Snapshots(Protocol):
    """A store whose `checkpoint` is slow, but which can keep its state while that is copied."""

    def snapshot(self) -> Snapshot: ...


@runtime_checkable
class Flushes(Protocol):
    """A store whose `checkpoint` first writes its buffers, unless they were just flushed."""

    def begin_flush(self) -> Callable[[], bool]: ...


class _Staged:
    """A checkpoint in the data directory, as a snapshot."""

    def __init__(self, store: Store, path: Path) -> None:
        store.checkpoint(path)
        self.path = path

    def save(self, target: Path, require_space: Callable[[int], None]) -> None:
        """Move the checkpoint. Across file systems or mounts, copy its files."""
        try:
            self.path.rename(target)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            target.mkdir(mode=0o700)
            copy_files(self.path, target, require_space)
            sync(target)

    def close(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)


def begin(
    store: Store,
    settings: Settings,
    file: Path,
    order: BackupOrder,
    contents: reports.BackupContents,
    secret_in_use: RingSecret | None = None,
    ring_ms: int | None = None,
) -> Finish:
    """Checkpoint the node for `order.into`/NAME, and return a function that finishes the backup.

    That function can run in any thread, and returns the contents of `backup.json`, including the
    extra fields in `contents`. Both steps raise BackupError. `secret_in_use` is saved instead of a
    secret file that differs from it. `ring_ms` is the ring time, if that is known.

    The node is blocked during this call, so it only hard-links the tables next to the store, or
    starts a read transaction. Copying can take minutes, and happens in the second step.
    """
    if not Path(order.into).is_absolute():
        raise BackupError(f"{order.into!r} is not an absolute path")
    began = _Start(time.monotonic(), ring_ms or time.time_ns() // 1_000_000)
    checkpoint = settings.data_dir / STAGING_DIR  # on the file system of the store
    try:
        shutil.rmtree(checkpoint, ignore_errors=True)  # left by a node that crashed during a backup
        if isinstance(store, DiskStore) and checkpoint_copies_tables(store, settings.data_dir):
            _require_space_for_tables(store, settings.data_dir)
        snapshot = store.snapshot() if isinstance(store, Snapshots) else _Staged(store, checkpoint)
    except OSError as error:
        raise _cannot_write(checkpoint, error) from None
    except StoreError as error:
        raise _checkpoint_failed(settings.data_dir, error) from None
    writer = _Writer(snapshot, order, settings, workspace_of(store))
    return partial(writer.finish, file, secret_in_use, contents, began)


def checkpoint_copies_tables(store: object, data_dir: Path) -> bool:
    """Whether a checkpoint would copy the tables, because `data_dir` has no hard links.

    It tries a link in the staging directory, so no backup may be running.
    """
    if isinstance(store, Snapshots):
        return False
    folder = data_dir / STAGING_DIR
    try:
        folder.mkdir(mode=0o700)
        (folder / "probe.sst").touch()
        code = _link_errno(folder / "probe.sst", folder / "link.sst")
    except OSError:
        return False  # the checkpoint reports it
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    return code in (errno.ENOTSUP, errno.EXDEV)  # any other error makes RocksDB fail


def _link_errno(source: Path, target: Path) -> int:
    """Call link(2) as RocksDB does, and return its error number or 0. `os.link` calls linkat(2)."""
    failed = ctypes.CDLL(None, use_errno=True).link(bytes(source), bytes(target))
    return ctypes.get_errno() if failed else 0


def _require_space_for_tables(store: DiskStore, data_dir: Path) -> None:
    """Check the space in advance, because RocksDB's copy cannot be interrupted."""
    keep_bytes = describe_disk(data_dir, data_dir, workspace_of(store))["keep_bytes"]
    try:
        require_space(data_dir, store.disk_bytes(), keep_bytes)
    except NoSpace as error:
        why = "the data directory has no hard links, so a backup first copies the tables there"
        raise NoSpace(f"{why}; {error}") from None


def _checkpoint_failed(data_dir: Path, error: StoreError) -> BackupError:
    """Explain a failed hard link, unless the disk is full or failing. RocksDB has no error code."""
    text = str(error)
    reason = text.rpartition(": ")[2]
    if LINK_FAILED not in text or reason in map(os.strerror, DISK_ERRORS):
        return BackupError(text)
    return BackupError(
        f"a RocksDB backup needs hard links, but {data_dir} does not allow them ({reason}). Check "
        "that the node's user owns all files there. Otherwise, move the directory to a file system "
        "with hard links, or convert the node to SQLite: see `dynamo docs disks#change-the-engine`"
    )


def _cannot_write(path: Path, error: Exception) -> BackupError:
    where, why = getattr(error, "filename", None), getattr(error, "strerror", None)
    return BackupError(f"cannot write {where or path}: {why or error}")


class _Start(NamedTuple):
    """The time of a snapshot."""

    monotonic_s: float
    ring_ms: int


class _Writer:
    """Saves a snapshot at its destination, and adds the backup's other files.

    The node accesses the destination only in other threads, because that disk may be unresponsive.
    """

    def __init__(
        self, snapshot: Snapshot, order: BackupOrder, settings: Settings, workspace_bytes: int
    ) -> None:
        self._snapshot, self._order, self._settings = snapshot, order, settings
        self._workspace_bytes = workspace_bytes
        self._checksums = order.checksums or TableChecksums()
        self._folder = Path(order.into)
        self._draft = self._folder / (settings.name + PART)

    def finish(
        self,
        file: Path,
        secret_in_use: RingSecret | None,
        contents: reports.BackupContents,
        began: _Start,
    ) -> reports.Backup:
        """Write the backup, and return its description. A failure leaves nothing behind."""
        draft, target = self._draft, self._folder / self._settings.name
        try:
            with ExitStack() as undo, closing(self._snapshot):
                check_unused(target)
                self._create_draft(undo)
                files = self._save_store()
                configuration, secret = _read_settings(file)
                write_synced(draft / CONFIG_FILE, configuration)
                write_synced(draft / SECRET, secret, 0o600)
                if secret_in_use:
                    secret_in_use.update(draft / SECRET)
                files |= {name: describe_file(draft / name) for name in (SECRET, CONFIG_FILE)}
                manifest = _describe(files, self._order, self._settings, contents, began)
                write_synced(draft / MANIFEST, json.dumps(manifest, indent=1) + "\n")
                if not self._order.is_fetched:
                    self._verify()
                draft.rename(target)
                sync(self._folder)
        except (OSError, ValueError) as error:
            raise _cannot_write(draft, error) from None
        except StoreError as error:
            raise BackupError(str(error)) from None
        return {**manifest, "path": str(target)}

    def _create_draft(self, undo: ExitStack) -> None:
        """Create the draft, and arrange for its removal unless it is renamed."""
        if not self._order.is_fetched:
            check_destination(self._folder, self._settings)
            record = self._settings.data_dir / DRAFT_RECORD
            undo.callback(_remove_quietly, os.unlink, record)
            with suppress(OSError):  # a node with a full disk can still be backed up to another
                write_synced(record, os.fsencode(self._draft))
        make_directory(self._folder)
        if self._order.is_fetched:  # other nodes may be about to write to any other folder
            undo.callback(_remove_quietly, os.rmdir, self._folder)
        shutil.rmtree(self._draft, ignore_errors=True)
        undo.callback(shutil.rmtree, self._draft, ignore_errors=True)
        self._draft.mkdir(mode=0o700)

    def _save_store(self) -> dict[str, reports.BackupFile]:
        """Save the snapshot, and describe its files."""
        data, snapshot = self._draft / DATA, self._snapshot
        disk = describe_disk(self._folder, self._settings.data_dir, self._workspace_bytes)
        snapshot.save(data, lambda left: require_space(self._folder, left, disk["keep_bytes"]))
        # If the tables were copied, only the originals have known checksums.
        is_copy = isinstance(snapshot, _Staged) and snapshot.path.exists()
        paths = sorted((self._settings.data_dir / STAGING_DIR if is_copy else data).iterdir())
        files = {f"{DATA}/{path.name}": self._checksums.describe(path) for path in paths}
        self._checksums.keep_only(paths)
        snapshot.close()
        return files

    def _verify(self) -> None:
        try:
            verify_draft(self._draft)
        except BackupError:
            self._checksums.keep_only(())  # a table may have changed since it was read
            raise


def _remove_quietly(remove: Callable[[Path], None], path: Path) -> None:
    with suppress(OSError):
        remove(path)


def remove_abandoned_draft(settings: Settings) -> None:
    """Start to delete the draft that an earlier process was writing when it stopped."""
    record = settings.data_dir / DRAFT_RECORD
    with suppress(OSError):
        draft = Path(os.fsdecode(record.read_bytes()))
        record.unlink()
        if draft.is_absolute() and draft.name == settings.name + PART:
            Thread(target=shutil.rmtree, args=(draft, True), daemon=True).start()


def check_unused(target: Path) -> None:
    """Raise BackupError if there is something where a node's backup would go."""
    if os.path.lexists(target):
        raise BackupError(
            f"{target} {reports.BACKUP_EXISTS}: choose another directory, or remove it"
        )


def _describe(
    files: dict[str, reports.BackupFile],
    order: BackupOrder,
    settings: Settings,
    contents: reports.BackupContents,
    began: _Start,
) -> reports.BackupNote:
    took_ms = round((time.monotonic() - began.monotonic_s) * 1000)
    summary = {
        "node": settings.name,
        "cluster": settings.label,
        "wall_ms": began.ring_ms + took_ms,
        "bytes": sum(file["bytes"] for file in files.values()),
        "took_ms": took_ms,
    }
    note = cast(reports.BackupNote, summary | contents)
    with suppress(OSError, ValueError):
        note["restored_ms"] = read_restored(settings.data_dir)["wall_ms"]
    if order.run:
        note["prepared"] = order.is_prepared
    if order.is_prepared:
        note["run"] = order.run
        note["members"] = list(dict.fromkeys([*order.nodes, *note.get("members", ())]))
    if order.is_fetched:
        note["files"] = files
    else:
        note["checksums"] = files
    return note


def verify_draft(draft: Path) -> str:
    """Read a backup in a child process (`operations/backups/check`), and return its packed state.

    Raises CannotCheck, or BackupError if it is corrupt.
    """
    command = [sys.executable, "-P", "-m", "dynamo.operations.backups.check", str(draft)]
    with TemporaryDirectory(dir=draft, prefix="check-", suffix=PART) as scratch:
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "TMPDIR": scratch}
        child = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, env=environment
        )
    if child.returncode == CORRUPT_EXIT_CODE:
        raise BackupError(f"the backup failed verification: {child.stdout.strip()}. {DAMAGED}")
    if child.returncode:
        why = child.stderr.strip().rpartition("\n")[2] or f"exit code {child.returncode}"
        raise CannotCheck(f"the node could not check the backup: {why}")
    return child.stdout.strip().rpartition("\n")[2]


def no_backup(order: BackupOrder) -> Finish:
    """The backup handler of a node that has no store to back up."""
    raise BackupError("this node cannot write a backup")


class BackupRunner:
    """Runs requested backups. Each starts between two steps and finishes in a thread."""

    __slots__ = ("_begin", "_is_busy", "responses")

    def __init__(self, begin: Callable[[BackupOrder], Finish]) -> None:
        self._begin = begin
        self._is_busy = False
        self.responses: deque[tuple[Any, Message]] = deque()  # (client, message), to be sent

    def check_idle(self) -> None:
        """Raise BackupError while a backup is being written."""
        if self._is_busy:
            raise BackupError(f"{reports.BACKUP_BUSY} is being written")

    def start(
        self,
        client: Any,
        req: int,
        order: BackupOrder,
        then: Callable[[reports.Backup], object] = dict,
    ) -> None:
        """Begin to back up the store. `then` builds the response. Raises BackupError."""
        self.check_idle()
        finish = self._begin(order)

        def work() -> object:
            lower_thread_priority()
            manifest = finish()
            log.info("backup written", extra={"data": {"into": order.into}})
            return then(manifest)

        self.run(client, req, work)

    def run(self, client: Any, req: int, work: Callable[[], object]) -> None:
        """Call `work` in a thread, and respond with its result or error."""

        def respond_when_done() -> None:
            try:
                outcome = work()
            except (BackupError, OSError) as error:
                outcome = error
            finally:
                self._is_busy = False
            self.respond(client, req, outcome)

        self._is_busy = True
        Thread(target=respond_when_done, daemon=True).start()

    def respond(self, client: Any, req: int, outcome: object) -> None:
        """Queue an error, bytes or a report for the client."""
        if isinstance(outcome, Exception):
            self.responses.append((client, m.Failed(req=req, code=INVALID, text=str(outcome))))
        else:
            body = outcome if isinstance(outcome, bytes) else msgspec.json.encode(outcome)
            self.responses.append((client, m.StatusIs(req, body)))


def lower_thread_priority() -> None:
    """Let requests go before the checksums of a first backup, which read the whole store.

    All nodes compute them at once, so clients cannot avoid the busy ones. Only Linux has a priority
    for each thread.
    """
    if sys.platform == "linux":
        with suppress(OSError):  # a service manager may forbid it
            os.nice(NICENESS)


def _read_settings(file: Path) -> tuple[bytes, bytes]:
    """The configuration and secret files, which may have changed since the node started."""
    try:
        configuration = b"" if is_fileless(file, os.environ) else file.read_bytes()
        return configuration, secret_path(file).read_bytes()
    except (OSError, ValueError, ConfigError) as error:
        raise BackupError(f"cannot read {file} or its secret file: {error}") from None
