"""Serves a backup of this node to the caller of `dynamo backup --fetch`.

    TAKE      writes a backup into the data directory, and responds with its id, and the size and
              checksum of each file. Given the id of the backup that is held, it only responds
    READ      responds with part of a file
    RELEASE   deletes the backup. So does a restart, or `HOLD_MS` without a request

A node holds one such backup. READ looks a file up in its list, so it can reach no other.
"""

from __future__ import annotations

import os
import shutil
from hashlib import file_digest
from pathlib import Path
from threading import Thread
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.server.backup import MANIFEST, BackupError, BackupRunner
from dynamo.server.config import Settings

DIRECTORY = "backup.fetch"  # in the data directory
HOLD_MS = 3_600_000
BUSY_MS = 10_000  # after a READ, no other caller can replace the backup for this long
READ_BYTES_MAX = 2 << 20


def describe_file(path: Path) -> reports.BackupFile:
    """Return the size and checksum of a file."""
    with path.open("rb") as file:
        return {"sha256": file_digest(file, "sha256").hexdigest(), "bytes": file.tell()}


class BackupDownload:
    """Handles the BACKUP requests that have an action. Responses go through `runner`."""

    def __init__(self, settings: Settings, runner: BackupRunner) -> None:
        self._settings, self._runner = settings, runner
        self._held: reports.HeldBackup | None = None
        self._used_ms, self._read_ms = 0, -BUSY_MS

    def handle(self, client: Any, request: m.Backup, now_ms: int) -> None:
        """Respond to a request, or start the backup that it asks for."""
        held = self._held if self._held and self._held["id"] == request.id else None
        self._used_ms = now_ms
        try:
            if request.action == reports.TAKE and held is None:
                self._take(client, request.req, now_ms)
            elif held is None:
                raise BackupError("the node no longer holds this backup")
            elif request.action == reports.READ:
                self._read_ms = now_ms
                self._runner.respond(client, request.req, _read(held, request))
            else:
                if request.action == reports.RELEASE:
                    self._release()
                self._runner.respond(client, request.req, held)
        except BackupError as error:
            self._runner.respond(client, request.req, error)

    def expire(self, now_ms: int) -> None:
        """Delete a backup whose caller has gone, because it keeps disk space from being freed."""
        if self._held is not None and now_ms - self._used_ms > HOLD_MS:
            self._release()

    def _take(self, client: Any, req: int, now_ms: int) -> None:
        if self._held is not None and now_ms - self._read_ms < BUSY_MS:
            raise BackupError("another backup of this node is being fetched")
        self._release()
        ident = os.urandom(8).hex()

        def hold(backup: reports.Backup) -> reports.HeldBackup:
            folder = Path(backup["path"])
            paths = sorted(x for x in folder.rglob("*") if x.is_file() and x.name != MANIFEST)
            self._held = {
                **backup,
                "files": {x.relative_to(folder).as_posix(): describe_file(x) for x in paths},
                "id": ident,
                "bytes_per_s": self._settings.config.transfer_bytes_per_s,
            }
            return self._held

        self._runner.start(client, req, str(self._settings.data_dir / DIRECTORY / ident), hold)

    def _release(self) -> None:
        if self._held is not None:
            folder, self._held = Path(self._held["path"]).parent, None
            Thread(target=shutil.rmtree, args=(folder, True), daemon=True).start()


def _read(held: reports.HeldBackup, request: m.Backup) -> bytes:
    if request.file not in held["files"]:
        raise BackupError("the backup has no such file")
    try:
        with open(Path(held["path"], request.file), "rb") as file:
            file.seek(request.offset)
            return file.read(min(max(request.size, 0), READ_BYTES_MAX))
    except (OSError, ValueError, OverflowError) as error:
        raise BackupError(f"cannot read {request.file}: {error}") from None
