"""Copies the backup that one node holds into its draft, and checks the copy.

A file that an earlier command began is continued where it ends. A table that an earlier backup has
is linked, or copied where that fails. A file with several links is never opened for writing.

If this machine lacks the backup's storage engine, the node checks the rows of the original. Both
compare the files with the same checksums, so the result also holds for the copy.
"""

from __future__ import annotations

import errno
import json
import os
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from time import monotonic, sleep
from typing import Any, NamedTuple, cast

from dynamo.admin.backup import ask_nodes
from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import ProgressCallback
from dynamo.core.base import reports
from dynamo.net.addresses import Address
from dynamo.operations.backups import directory as parts
from dynamo.operations.backups.check import check_node
from dynamo.operations.backups.parallel import RateLimit, wait_for_limits
from dynamo.operations.backups.reuse import EarlierTables
from dynamo.operations.backups.table_checks import TableChecks
from dynamo.osutil.file_owners import PRIVATE, private_opener
from dynamo.osutil.fsync import sync, write_synced
from dynamo.server.snapshots.checksums import is_table
from dynamo.server.snapshots.download import READ_BYTES_MAX
from dynamo.server.snapshots.manifest import DATA, MANIFEST, BackupError
from dynamo.server.snapshots.space import require_space
from dynamo.server.snapshots.writing import DAMAGED
from dynamo.storage.engines import ROCKSDB_PYTHON, EngineMissing, require_engine

READ_BYTES_MIN, READ_TRIES = 16 << 10, 3
READ_S, READ_TIMEOUT_S = 0.5, 20.0  # the size of a read is adjusted so that it takes about READ_S
CHECK_POLL_S = 0.2
_HELD_FIELDS = ("path", "id", "bytes_per_s", "disk")  # which are not stored in the note


class DamagedBackup(BackupError):
    """The backup that the node holds is unusable. `file` did not match the node's checksum."""

    def __init__(self, message: str, file: str = "") -> None:
        super().__init__(message)
        self.file = file


class FetchContext(NamedTuple):
    """What the fetches of all nodes of a command share."""

    connection: AdminConnection
    checksums: TableChecks
    earlier: EarlierTables
    limit: RateLimit


class NodeFetch:
    """The fetch of one node's backup into the draft of `target`.

    Its methods raise BackupError, or OSError if the draft cannot be written.
    """

    def __init__(
        self, context: FetchContext, address: Address, target: Path, held: reports.HeldBackup
    ) -> None:
        self._context, self._address, self.held = context, address, held
        self._draft = parts.draft_of(target)
        self._limits = RateLimit(held["bytes_per_s"]), context.limit
        self._size = 4 * READ_BYTES_MIN
        self._left = dict(held["files"])  # the files that are not complete yet
        self._partial_bytes = 0  # of the first of those
        self._remote_check: reports.BackupCheck = {}
        self.keep_free_bytes = 0  # on the draft's disk, for the nodes that use it too
        self.total_bytes = sum(file["bytes"] for file in self._left.values())
        self.transferred_bytes = self.reused_bytes = self._complete_bytes = 0

    @property
    def done_bytes(self) -> int:
        return min(self.total_bytes, self._complete_bytes + self._partial_bytes)

    def copy(self, on_step: Callable[[], None]) -> None:
        """Complete the draft's files. After an error, another call continues."""
        if not all(map(parts.FILE_NAME.fullmatch, self._left)):
            raise BackupError("the node lists a file outside its backup")
        sources = {}
        # Links come first, because the backups that they come from may be deleted for space.
        for name in [*filter(is_table, self._left)]:
            on_step()
            if (source := self._context.earlier.find(self._left[name])) is not None:
                on_step()
                if self._link(source, name):
                    self.reused_bytes += self._left[name]["bytes"]
                    self._mark_complete(name)
                else:
                    sources[name] = source
        for name in [*self._left]:
            on_step()
            if name in sources and self._copy_local(sources[name], name, on_step):
                self.reused_bytes += self._left[name]["bytes"]
            else:
                self._fetch_file(name, on_step)
            sync(self._draft / name)
            self._mark_complete(name)
        sync(self._draft / DATA)
        try:
            require_engine([self._draft / DATA])
        except EngineMissing:
            self._await_remote_check(on_step)

    def _await_remote_check(self, on_step: Callable[[], None]) -> None:
        unsupported = reports.BackupCheck(error="the node's release cannot check them either")
        while not self._remote_check:
            on_step()
            reply = json.loads(self._ask(READ_TIMEOUT_S, reports.VERIFY, id=self.held["id"]))
            if not (check := reply.get("check", unsupported)):
                sleep(CHECK_POLL_S)
            self._remote_check = check
        if "corrupt" in self._remote_check:
            raise DamagedBackup(self._remote_check["corrupt"])

    def _mark_complete(self, name: str) -> None:
        self._partial_bytes = 0
        self._complete_bytes += self._left.pop(name)["bytes"]

    def _matches(self, name: str) -> bool:
        return self._context.checksums.read(self._draft / name) == self.held["files"][name]

    def _link(self, source: Path, name: str) -> bool:
        """Hard-link a table into the draft, and return whether that was possible."""
        path = self._draft / name
        with suppress(OSError):
            if path.samefile(source):  # an earlier command has linked or fetched it
                return True
        path.unlink(missing_ok=True)
        try:
            os.link(source, path, follow_symlinks=False)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise
            return False
        return True

    def _copy_local(self, source: Path, name: str, on_step: Callable[[], None]) -> bool:
        """Copy a table from an earlier backup, and return whether the copy is intact."""

        def read(offset: int) -> bytes:
            with suppress(OSError), source.open("rb") as file:
                return os.pread(file.fileno(), READ_BYTES_MAX, offset)
            return b""

        return self._append(name, read, on_step)

    def _fetch_file(self, name: str, on_step: Callable[[], None]) -> None:
        is_continued = os.path.lexists(self._draft / name)

        def read(offset: int) -> bytes:
            return self._read_within_limits(name, offset, on_step)

        # What an earlier command has left may be damaged, so that is worth a second attempt.
        if any(self._append(name, read, on_step) for _ in range(1 + is_continued)):
            return
        if is_table(name):
            raise DamagedBackup(f"{name} no longer matches its checksum. {DAMAGED}", name)
        raise BackupError(f"the copy of {name} had a wrong checksum, and was discarded")

    def _append(self, name: str, read: Callable[[int], bytes], on_step: Callable[[], None]) -> bool:
        """Complete a file, and return whether it has its checksum. If not, it is removed."""
        path, size = self._draft / name, self.held["files"][name]["bytes"]
        with suppress(FileNotFoundError):
            status = path.lstat()
            if stat.S_ISREG(status.st_mode) and status.st_size == size and self._matches(name):
                return True
            if status.st_nlink > 1 or not stat.S_ISREG(status.st_mode) or status.st_size >= size:
                path.unlink()
        with open(path, "ab", opener=private_opener) as file:
            while (offset := file.tell()) < size:
                self._partial_bytes = offset
                if not (data := read(offset)):
                    break
                on_step()
                if self.keep_free_bytes:
                    left = self.total_bytes - self.done_bytes
                    require_space(self._draft.parent, left, self.keep_free_bytes)
                file.write(data)
        if self._matches(name):
            return True
        path.unlink()
        return False

    def _read_within_limits(self, name: str, offset: int, on_step: Callable[[], None]) -> bytes:
        sizes = [self._size, *(int(x.bytes_per_s * READ_S) for x in self._limits if x.bytes_per_s)]
        self._size = max(min(sizes), READ_BYTES_MIN)
        wait_for_limits(min(self._size, self.held["files"][name]["bytes"] - offset), *self._limits)
        on_step()
        began = monotonic()
        data = self._read(name, offset)
        self.transferred_bytes += len(data)
        if len(data) == self._size:
            fitting = len(data) * READ_S / (monotonic() - began + 1e-3)
            self._size = int(min(fitting, 2 * self._size, READ_BYTES_MAX))
        return data

    def _read(self, name: str, offset: int) -> bytes:
        fields = {"id": self.held["id"], "file": name, "offset": offset}
        for _ in range(READ_TRIES - 1):
            with suppress(BackupError):
                return self._ask(READ_TIMEOUT_S, reports.READ, **fields, size=self._size)
            self._size = READ_BYTES_MIN
        return self._ask(READ_TIMEOUT_S, reports.READ, **fields, size=self._size)

    def _ask(self, timeout: float, action: str, **fields: Any) -> bytes:
        request = {"": {"action": action, **fields}}
        bodies, errors = ask_nodes(self._context.connection, request, {"": self._address}, timeout)
        if errors:
            raise BackupError(errors[""])
        return bodies[""]

    def verify(self, progress: ProgressCallback) -> list[str]:
        """Check the complete draft, and write its note. Return what could not be checked."""
        fields = {key: x for key, x in self.held.items() if key not in _HELD_FIELDS}
        note, context = cast(reports.BackupNote, fields), self._context
        decoded = [name for name, file in note["files"].items() if context.earlier.is_decoded(file)]
        check = check_node(self._draft, progress, note, context.checksums, decoded)
        if check.problems:
            problems = "; ".join(check.problems)
            raise DamagedBackup(f"the backup failed verification: {problems}. {DAMAGED}")
        unchecked = check.unchecked
        if state := check.state or self._remote_check.get("state"):
            note["state"], unchecked = state, []
        elif "error" in self._remote_check:
            need = f"this machine needs rocksdict, on Python {ROCKSDB_PYTHON}"
            unchecked = [f"{need}, and {self._remote_check['error']}"]
        note["rows_checked"] = not unchecked
        note["table_hashes"] = context.checksums.hashes_of(note["files"].values())
        write_synced(self._draft / MANIFEST, json.dumps(note, indent=1) + "\n", PRIVATE)
        return unchecked
