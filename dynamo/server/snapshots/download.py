"""Handles BACKUP requests (see `admin/backup`), and serves a backup to `dynamo backup --fetch`.

    PREPARE   until its snapshot for the run `id`, the node removes no data that other nodes have.
              It responds once its store can take one quickly. `file` is the destination, if that
              is on the node. The response says how much it will copy, and to which disk.
              Its `checkpoint` describes a first copy, in a data directory without hard links
    CANCEL    ends that without a snapshot. So does a restart, or `PREPARED_MS`
    (none)    writes a backup to `path`
    TAKE      writes a backup into the data directory, and responds with its id, and the size and
              checksum of each file. Given the id of the backup that is held, it only responds
    READ      responds with part of a file
    VERIFY    starts to check its rows, for a caller that cannot. Repeat it until it has a result
    RELEASE   deletes the backup. So does a restart, `HOLD_MS` without a request, or a lack of
              space. `file` names a table that did not match its checksum
    SUCCEEDED records `offset` as the time of the last successful backup

In a request for a run's snapshot, `file` lists the run's nodes.

A node prepares one run and holds one backup. READ looks a file up in its list, so it can reach no
other.
"""

from __future__ import annotations

import logging
import os
import shutil
from contextlib import suppress
from pathlib import Path
from threading import Thread
from time import sleep
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.turn import NEVER_MS, Turn
from dynamo.server.config import Settings
from dynamo.server.snapshots import last_backup
from dynamo.server.snapshots.checksums import TableChecksums, is_table
from dynamo.server.snapshots.destination import is_same_mount
from dynamo.server.snapshots.manifest import BackupError, CannotCheck, read_manifest
from dynamo.server.snapshots.space import describe_disk, workspace_of
from dynamo.server.snapshots.writing import (
    BackupOrder,
    BackupRunner,
    Flushes,
    Snapshots,
    check_unused,
    checkpoint_copies_tables,
    lower_thread_priority,
    verify_draft,
)
from dynamo.storage.disk_store import DiskStore
from dynamo.storage.engines import SQLITE_FILE

log = logging.getLogger("dynamo.server")

DIRECTORY = "backup.fetch"  # in the data directory
PREPARED_MS = 20_000
FLUSH_POLLS, FLUSH_POLL_S = 500, 0.01
HOLD_MS = 3_600_000
BUSY_MS = 10_000  # after a READ, no other caller can replace the backup for this long
SPACE_CHECK_MS = 250
READ_BYTES_MAX = 2 << 20


class BackupDownload:
    """Handles the BACKUP requests. Responses go through `runner`."""

    def __init__(
        self, settings: Settings, runner: BackupRunner, turn: Turn, store: object = None
    ) -> None:
        self._store = store
        self._settings, self._runner, self._turn = settings, runner, turn
        self._run = ""  # the id of the run that was prepared last
        self._held: reports.HeldBackup | None = None
        self._check: reports.BackupCheck | None = None  # of that backup, once it has started
        self._used_ms, self._read_ms = 0, -BUSY_MS
        self._checksums = TableChecksums()
        self._space_checked_ms = 0
        self._released_for_space = ""  # the id of that backup

    def handle(self, client: Any, request: m.Backup, now_ms: int) -> None:
        """Respond to a request, or start the backup that it asks for."""
        try:
            if request.action == reports.PREPARE:
                self._prepare(client, request, now_ms)
            elif request.action == reports.CANCEL:
                self._end_preparation(request.id, now_ms)
                self._runner.respond(client, request.req, {})
            elif not request.action:
                is_prepared = self._end_preparation(request.id, now_ms)
                self._runner.start(client, request.req, self._order(request, is_prepared))
            elif request.action == reports.SUCCEEDED:
                Thread(target=self._record_success, args=(client, request), daemon=True).start()
            elif self._held is not None and self._held["id"] == request.id:
                self._runner.respond(client, request.req, self._serve(self._held, request, now_ms))
            elif request.action == reports.TAKE:
                self._take(client, request, now_ms)
            elif request.id and request.id == self._released_for_space:
                raise BackupError("the node deleted this backup, because its disk was almost full")
            else:
                raise BackupError("the node no longer holds this backup")
        except BackupError as error:
            self._runner.respond(client, request.req, error)

    def _order(self, request: m.Backup, is_prepared: bool) -> BackupOrder:
        nodes = request.file.split()
        return BackupOrder(request.path, request.id, is_prepared, nodes, checksums=self._checksums)

    def _record_success(self, client: Any, request: m.Backup) -> None:
        try:
            last_backup.record(self._settings.data_dir, request.offset)
        except OSError as error:
            self._runner.respond(client, request.req, error)
        else:
            self._runner.respond(client, request.req, {})

    def expire(self, now_ms: int) -> None:
        """Delete a backup whose caller has gone, or whose disk space the node needs."""
        if (held := self._held) is None or now_ms - self._space_checked_ms < SPACE_CHECK_MS:
            return
        self._space_checked_ms = now_ms
        if now_ms - self._used_ms > HOLD_MS:
            self._release()
        elif _occupies_needed_space(held):
            log.warning("deleted the backup that was being fetched: the disk is almost full")
            self._released_for_space = held["id"]
            self._release()

    def _prepare(self, client: Any, request: m.Backup, now_ms: int) -> None:
        if now_ms < self._turn.backup_until_ms and request.id != self._run:
            raise BackupError(f"{reports.BACKUP_BUSY} is starting")
        self._runner.check_idle()
        if not request.file:
            self._check_not_fetched(now_ms)
        self._run, self._turn.backup_until_ms = request.id, now_ms + PREPARED_MS
        data_dir, workspace_bytes = self._settings.data_dir, workspace_of(self._store)
        # During the flush, a listing could miss both the old log and the new table.
        store_bytes = self._store.disk_bytes() if isinstance(self._store, DiskStore) else 0
        # All nodes take their snapshots at once, so a long checkpoint would stall the whole ring.
        is_flushed = self._store.begin_flush() if isinstance(self._store, Flushes) else lambda: True

        def wait() -> reports.PreparedBackup:
            if request.file:  # not in the event loop, because that disk may be unresponsive
                _check_no_run(Path(request.file, self._settings.name))
            for _ in range(FLUSH_POLLS):
                if is_flushed():
                    break
                sleep(FLUSH_POLL_S)
            folder = Path(request.file or data_dir)
            is_moved = not isinstance(self._store, Snapshots) and is_same_mount(folder, data_dir)
            disk = describe_disk(folder, data_dir, workspace_bytes)
            response = reports.PreparedBackup(disk=disk, copy_bytes=0 if is_moved else store_bytes)
            if store_bytes and checkpoint_copies_tables(self._store, data_dir):
                disk = describe_disk(data_dir, data_dir, workspace_bytes)
                response["checkpoint"] = reports.PreparedBackup(disk=disk, copy_bytes=store_bytes)
            return response

        self._runner.run(client, request.req, wait)

    def _end_preparation(self, run: str, now_ms: int) -> bool:
        """Let the node remove data again, and return whether it was still prepared for `run`."""
        is_prepared = run == self._run and now_ms < self._turn.backup_until_ms
        if is_prepared:
            self._turn.backup_until_ms = -NEVER_MS
        return is_prepared

    def _check_not_fetched(self, now_ms: int) -> None:
        if self._held is not None and now_ms - self._read_ms < BUSY_MS:
            raise BackupError(f"{reports.BACKUP_BUSY} is being fetched")

    def _take(self, client: Any, request: m.Backup, now_ms: int) -> None:
        is_prepared = self._end_preparation(request.id, now_ms)
        self._runner.check_idle()
        self._check_not_fetched(now_ms)
        self._release()
        self._used_ms, self._read_ms = now_ms, now_ms if is_prepared else -BUSY_MS
        ident, data_dir = os.urandom(8).hex(), self._settings.data_dir
        workspace_bytes = workspace_of(self._store)

        def hold(backup: reports.Backup) -> reports.HeldBackup:
            limit = self._settings.config.transfer_bytes_per_s
            disk = describe_disk(data_dir, data_dir, workspace_bytes)
            held: reports.HeldBackup = {**backup, "id": ident, "bytes_per_s": limit, "disk": disk}
            self._held = held
            return held

        into = str(data_dir / DIRECTORY / ident)
        order = self._order(request, is_prepared)._replace(into=into, is_fetched=True)
        self._runner.start(client, request.req, order, hold)

    def _serve(self, held: reports.HeldBackup, request: m.Backup, now_ms: int) -> object:
        self._used_ms = now_ms
        if request.action == reports.READ:
            self._read_ms = now_ms
            return _read(held, request)
        if request.action == reports.VERIFY:
            self._read_ms = now_ms
            if self._check is None:
                self._check = {}
                Thread(target=_verify, args=(held, self._check), daemon=True).start()
            return {"check": self._check.copy()}
        if request.action == reports.RELEASE:
            self._release()
            if request.file:
                self._checksums = TableChecksums()
        return held

    def _release(self) -> None:
        if self._held is not None:
            folder, self._held, self._check = Path(self._held["path"]).parent, None, None
            Thread(target=shutil.rmtree, args=(folder, True), daemon=True).start()


def _verify(held: reports.HeldBackup, result: reports.BackupCheck) -> None:
    lower_thread_priority()
    try:
        result["state"] = verify_draft(Path(held["path"]))
    except (CannotCheck, OSError) as error:
        result["error"] = str(error)
    except BackupError as error:
        result["corrupt"] = str(error)


def _occupies_needed_space(held: reports.HeldBackup) -> bool:
    """Whether the disk is almost full, and deleting a backup would free a table or a database."""
    with suppress(OSError):
        if shutil.disk_usage(held["path"]).free < held["disk"]["keep_bytes"]:
            names = [x for x in held["files"] if is_table(x) or x.endswith(SQLITE_FILE)]
            return any(Path(held["path"], name).stat().st_nlink == 1 for name in names)
    return False


def _check_no_run(target: Path) -> None:
    """Raise BackupError if a part of another run is at `target`. Nothing may be added to that."""
    try:
        note = read_manifest(target)
    except BackupError:
        return
    if "run" in note:
        check_unused(target)


def _read(held: reports.HeldBackup, request: m.Backup) -> bytes:
    if request.file not in held["files"]:
        raise BackupError("the backup has no such file")
    try:
        with open(Path(held["path"], request.file), "rb") as file:
            file.seek(request.offset)
            return file.read(min(max(request.size, 0), READ_BYTES_MAX))
    except (OSError, ValueError, OverflowError) as error:
        raise BackupError(f"cannot read {request.file}: {error}") from None
