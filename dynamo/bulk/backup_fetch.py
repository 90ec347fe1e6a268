"""Takes a backup of each node and copies it to this machine (see `server/backup_download`).

A node's files are collected in DIR/NODE.part, next to the id of their backup. A repeated command
continues each file where it ends. The directory gets its final name once all checksums match.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from time import monotonic, sleep
from typing import Any, cast

from dynamo.admin.backup import choose_nodes
from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import ProgressCallback
from dynamo.admin.transport import REQ, Denied
from dynamo.bulk.progress import Advance, start_step
from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.fsync import make_directory, sync, write_synced
from dynamo.net.addresses import Address
from dynamo.server.backup import DATA, MANIFEST, PART, BackupError, read_manifest
from dynamo.server.backup_download import READ_BYTES_MAX, describe_file

ID_FILE = "id"
FILE_NAME = re.compile(rf"({DATA}/)?\w[\w.-]*")
READ_BYTES_MIN, READ_TRIES = 16 << 10, 3
READ_S, READ_TIMEOUT_S = 0.5, 20.0  # the size of a read is adjusted so that it takes about READ_S


class NodeFetch:
    """The fetch of one node's backup into `target`. Its methods raise BackupError."""

    def __init__(self, connection: AdminConnection, address: Address, target: Path) -> None:
        self._connection, self._address, self._target = connection, address, target
        self._draft = target.with_name(target.name + PART)
        self._size = 4 * READ_BYTES_MIN

    def run(
        self, members: Collection[str], timeout: float, progress: ProgressCallback
    ) -> reports.Backup:
        """Fetch the backup, or the rest of it. Raises OSError if it cannot be written here."""
        draft, earlier = self._draft, ""
        with suppress(OSError, ValueError):
            earlier = (draft / ID_FILE).read_text()
        held: reports.HeldBackup = json.loads(self._ask(timeout, reports.TAKE, id=earlier))
        if not all(map(FILE_NAME.fullmatch, held["files"])):
            raise BackupError("the node lists a file outside its backup")
        if held["id"] != earlier:
            shutil.rmtree(draft, ignore_errors=True)
            make_directory(draft.parent)
            make_directory(draft)
            make_directory(draft / DATA)
            write_synced(draft / ID_FILE, held["id"])
        total = sum(file["bytes"] for file in held["files"].values())
        advance = start_step(progress, f"bytes of {self._target.name}", total)
        for name in held["files"]:
            self._fetch_file(held, name, advance)
        note = {key: x for key, x in held.items() if key not in ("path", "id", "bytes_per_s")}
        write_synced(draft / MANIFEST, json.dumps(note | {"members": [*members]}, indent=1) + "\n")
        sync(draft / DATA)
        draft.rename(self._target)
        (self._target / ID_FILE).unlink()
        sync(self._target.parent)
        with suppress(BackupError):  # the node also releases it by itself
            self._ask(self._connection.query_timeout, reports.RELEASE, id=held["id"])
        return fetched(self._target)

    def _fetch_file(self, held: reports.HeldBackup, name: str, advance: Advance) -> None:
        path, expected = self._draft / name, held["files"][name]
        path.touch(0o600)
        with path.open("ab") as file:
            advance(file.tell())
            while file.tell() < expected["bytes"]:
                began = monotonic()
                if not (data := self._read(held, name, file.tell())):
                    break
                advance(file.write(data))
                took_s = monotonic() - began
                size = min(len(data) * READ_S / (took_s + 1e-3), 2 * self._size, READ_BYTES_MAX)
                if limit := held["bytes_per_s"]:
                    size = min(size, limit * READ_S)
                    sleep(max(0.0, len(data) / limit - took_s))
                self._size = max(int(size), READ_BYTES_MIN)
        if describe_file(path) != expected:
            path.unlink()
            raise BackupError(f"the copy of {name} had a wrong checksum, and was discarded")
        sync(path)

    def _read(self, held: reports.HeldBackup, name: str, offset: int) -> bytes:
        fields = {"id": held["id"], "file": name, "offset": offset}
        for _ in range(READ_TRIES - 1):
            with suppress(BackupError):
                return self._ask(READ_TIMEOUT_S, reports.READ, **fields, size=self._size)
            self._size = READ_BYTES_MIN
        return self._ask(READ_TIMEOUT_S, reports.READ, **fields, size=self._size)

    def _ask(self, timeout: float, action: str, **fields: Any) -> bytes:
        request = m.Backup(REQ, int(timeout * 1000), "", action, **fields)
        reply = self._connection.transport.request({"": self._address}, request, timeout).get("")
        if isinstance(reply, m.StatusIs):
            return reply.body
        if not isinstance(reply, m.Failed):
            raise BackupError(f"no response within {timeout:g} s")
        if reply.code == m.DENIED:
            raise Denied(reply.text)
        is_old = reply.text.startswith("'' is not an absolute path")
        raise BackupError("--fetch needs 0.6.0 or later on this node" if is_old else reply.text)


def fetched(folder: Path) -> reports.Backup:
    """Describe a node's backup on this machine, as `dynamo backup` does. Raises BackupError."""
    note = {key: x for key, x in read_manifest(folder).items() if key not in ("files", "members")}
    return cast(reports.Backup, note | {"path": str(folder)})


def fetch_backups(
    connection: AdminConnection,
    directory: Path,
    node: str | None,
    timeout: float,
    progress: ProgressCallback,
) -> tuple[list[reports.Backup], dict[str, str]]:
    """Like `back_up_nodes`, but into a directory on this machine."""
    survey, names = choose_nodes(connection, node)
    if all((directory / name).exists() for name in names):  # there is nothing to resume
        return [], {x: f"{directory / x} already exists: choose another directory" for x in names}
    backups, errors = [], {}
    for name in names:
        target, members = directory / name, survey.ring.nodes
        try:
            if target.exists():
                backups.append(fetched(target))
            elif name in survey.replies:
                fetch = NodeFetch(connection, members[name], target)
                backups.append(fetch.run(members, timeout, progress))
            else:
                errors[name] = "no response"
        except Denied:  # an OSError, which every node would raise
            raise
        except BackupError as error:
            errors[name] = str(error)
        except OSError as error:
            errors[name] = f"cannot write {error.filename or target}: {error.strerror}"
    return backups, errors
