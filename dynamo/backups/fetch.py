"""Takes a backup of each node, copies it to this machine and verifies the copy.

A repeated command continues each file where it ends, if the nodes still hold the snapshots of that
run. Otherwise it takes a new run, which displaces the earlier one once all of it has been verified.
See `backup_directory` for the files, and `server/backups/download` for the requests.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from time import monotonic, sleep
from typing import Any, NamedTuple

from dynamo.admin.backup import (
    NO_RESPONSE,
    ask_nodes,
    choose_nodes,
    describe_backup,
    take_snapshots,
)
from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import Advance, ProgressCallback, ProgressReport, start_step
from dynamo.admin.survey import Survey
from dynamo.admin.transport import Denied
from dynamo.backups import directory as parts
from dynamo.backups.check import check_files, check_node
from dynamo.backups.coverage import absent_members, find_gaps, is_one_run, is_prepared_run
from dynamo.backups.sets import read_states
from dynamo.core.base import reports
from dynamo.fsync import make_directory, sync, write_synced
from dynamo.net.addresses import Address
from dynamo.ownership import acting_as, check_links, owner_of
from dynamo.server.backups.checksums import describe_file
from dynamo.server.backups.download import READ_BYTES_MAX
from dynamo.server.backups.manifest import (
    CONFIG_FILE,
    DATA,
    MANIFEST,
    BackupError,
    read_manifest,
    snapshot_ms,
)
from dynamo.server.backups.writing import DAMAGED
from dynamo.storage import StoreError

FILE_NAME = re.compile(rf"({DATA}/)?\w[\w.-]*")
READ_BYTES_MIN, READ_TRIES = 16 << 10, 3
READ_S, READ_TIMEOUT_S = 0.5, 20.0  # the size of a read is adjusted so that it takes about READ_S
RUNS_MAX = 5  # attempts while restarts or ring changes disturb the snapshots
RENEW_S, RENEW_TIMEOUT_S = 4.0, 1.0  # tells the waiting nodes that their snapshots are still wanted


class DamagedBackup(BackupError):
    """The copy is exact, but the backup that the node holds is unusable."""


class NodeFetch:
    """The fetch of one node's backup into the draft of `target`. Its methods raise BackupError."""

    def __init__(self, connection: AdminConnection, address: Address, target: Path) -> None:
        self._connection, self._address, self._target = connection, address, target
        self._draft = parts.draft_of(target)
        self._size = 4 * READ_BYTES_MIN

    def run(self, held: reports.HeldBackup, progress: ProgressCallback) -> None:
        """Fetch the rest of the backup and verify it. Raises OSError if it cannot be written."""
        if not all(map(FILE_NAME.fullmatch, held["files"])):
            raise BackupError("the node lists a file outside its backup")
        total = sum(file["bytes"] for file in held["files"].values())
        advance = start_step(progress, f"bytes of {self._target.name}", total)
        for name in held["files"]:
            self._fetch_file(held, name, advance)
        note = {key: x for key, x in held.items() if key not in ("path", "id", "bytes_per_s")}
        write_synced(self._draft / MANIFEST, json.dumps(note, indent=1) + "\n")
        sync(self._draft / DATA)
        if problems := check_node(self._draft, progress).problems:
            raise DamagedBackup(f"the backup failed verification: {'; '.join(problems)}. {DAMAGED}")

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
        request = {"": {"action": action, **fields}}
        bodies, errors = ask_nodes(self._connection, request, {"": self._address}, timeout)
        if errors:
            raise BackupError(errors[""])
        return bodies[""]


class FetchResult(NamedTuple):
    """What a command has fetched."""

    backups: list[reports.Backup]
    errors: dict[str, str]  # by node
    is_resumed: bool = False
    displaced: Path | None = None  # where the parts of an incomplete earlier run are now


class RunFetch:
    """The fetch of one run, of one node or of all, into a locked directory."""

    def __init__(
        self,
        connection: AdminConnection,
        survey: Survey,
        directory: Path,
        node: str | None,
        progress: ProgressCallback,
    ) -> None:
        self._connection, self._survey = connection, survey
        self._directory, self._node, self._on_progress = directory, node, progress
        self._held: dict[str, reports.HeldBackup] = {}  # the backups that are not published yet
        self._renewed_s = monotonic()
        self._backups: list[reports.Backup] = []
        self._errors: dict[str, str] = {}

    @property
    def _names(self) -> list[str]:
        return [self._node] if self._node else list(self._survey.ring.nodes)

    def run(self, timeout: float) -> FetchResult:
        """Resume or take the run, and fetch it."""
        directory, displaced = self._directory, None
        existing = parts.read_parts(directory)
        is_finished = bool(existing) and not absent_members([*existing.values()])
        if self._node:  # it may be added to other single nodes, but would spoil a finished run
            is_finished, existing = is_finished and is_one_run([*existing.values()]), {}
        others = [x for x in self._names if x not in existing and os.path.lexists(directory / x)]
        if is_finished or others:
            found = directory if is_finished else directory / others[0]
            raise BackupError(f"{found} {reports.BACKUP_EXISTS}: choose another directory")
        own = self._resume(existing)
        if own is None:
            if existing and self._survey.silent:  # this run would be incomplete too
                errors = {
                    x: self._connection.explained(x, NO_RESPONSE) for x in self._survey.silent
                }
                return FetchResult([], errors)
            self._take(timeout)
        self._backups += [fetched(directory / name) for name in own or ()]
        earlier = [name for name in existing if name not in (own or ())]
        for name in [*self._held]:
            if self._fetch(name) and not earlier:
                self._publish(name)
        if earlier and not self._errors:
            displaced = parts.move_incomplete(directory, earlier)
            for name in [*self._held]:
                self._publish(name)
        if not self._errors and not self._node:
            self._check_coverage()
        return FetchResult(self._backups, self._errors, own is not None, displaced)

    def _resume(self, existing: Mapping[str, reports.BackupNote]) -> list[str] | None:
        """Continue the drafts' run if it can be completed, and return its finished parts."""
        drafts = {x: y for x, y in parts.read_drafts(self._directory).items() if x in self._names}
        runs = {held.get("run") for held in drafts.values()}
        own = [name for name, note in existing.items() if note.get("run") in runs]
        is_whole = sorted([*own, *drafts]) == sorted(self._names)
        if not self._node:  # a member of the run may have left since
            is_whole &= not absent_members([*drafts.values(), *(existing[x] for x in own)])
        is_resumable = len(runs) == 1 and (None in runs) == bool(self._node) and is_whole
        if (
            is_resumable
            and self._renew(drafts, self._connection.query_timeout)
            and not any(check_files(self._directory / x, existing[x], self._progress) for x in own)
        ):
            self._held = drafts
            return own
        self._release(drafts)
        return None

    def _take(self, timeout: float) -> None:
        for _ in range(RUNS_MAX):
            self._on_progress(ProgressReport("snapshots", 0, len(self._names)))
            run = take_snapshots(self._connection, self._survey, self._node, "", timeout)
            self._errors = run.errors
            if not run.is_disturbed:
                break
            self._release(run.notes)
            self._survey, _ = choose_nodes(self._connection, self._node)
        else:
            return
        for name, held in run.notes.items():
            if "lost_ms" not in held:  # 0.6.0 does not describe its run or its losses
                losses = self._survey.replies[name].get("gaps")
                held["lost_ms"] = snapshot_ms(held) if losses and losses["gone"]["arcs"] else 0
                held["members"] = [*self._survey.ring.nodes]
                if run.id:
                    held["run"] = run.id
            parts.begin_draft(self._directory / name, held)
            self._held[name] = held

    def _fetch(self, name: str) -> bool:
        target, held = self._directory / name, self._held[name]
        try:
            fetch = NodeFetch(self._connection, self._survey.ring.nodes[name], target)
            fetch.run(held, self._progress)
        except Denied:  # an OSError, which every node would raise
            raise
        except BackupError as error:
            self._errors[name] = str(error)
            if isinstance(error, DamagedBackup):  # so that the next command takes a new one
                self._release({name: self._held.pop(name)})
        except OSError as error:
            self._errors[name] = _cannot_write(error, target)
        return name not in self._errors

    def _publish(self, name: str) -> None:
        parts.publish(self._directory / name)
        self._backups.append(fetched(self._directory / name))
        self._release({name: self._held.pop(name)})

    def _check_coverage(self) -> None:
        """Check the directory as `verify` does, apart from what was checked for each part."""
        notes = [*parts.read_parts(self._directory).values()]
        if is_prepared_run(notes):
            return
        if absent := absent_members(notes):
            self._errors = dict.fromkeys(absent, "its backup is missing")
        elif gaps := find_gaps(notes, read_states(self._directory)):
            self._errors = dict.fromkeys(self._names, gaps[0])

    def _progress(self, report: ProgressReport) -> None:
        self._on_progress(report)
        if monotonic() - self._renewed_s >= RENEW_S:
            self._renew(self._held, RENEW_TIMEOUT_S)

    def _renew(self, backups: Mapping[str, reports.HeldBackup], timeout: float) -> bool:
        """Keep the nodes from deleting their backups. Return whether they all have them."""
        errors = self._ask_holders(backups, timeout, action=reports.READ, file=CONFIG_FILE)
        self._renewed_s = monotonic()
        return not errors

    def _release(self, backups: Mapping[str, reports.HeldBackup]) -> None:
        """Delete backups on their nodes. A node that misses this does so by itself later."""
        self._ask_holders(backups, self._connection.query_timeout, action=reports.RELEASE)

    def _ask_holders(
        self, backups: Mapping[str, reports.HeldBackup], timeout: float, **fields: str
    ) -> dict[str, str]:
        """Send a request about each backup to its node, and return the errors."""
        requests = {name: {"id": held["id"], **fields} for name, held in backups.items()}
        return ask_nodes(self._connection, requests, self._survey.ring.nodes, timeout)[1]


def _cannot_write(error: OSError, path: Path) -> str:
    return f"cannot write {error.filename or path}: {error.strerror}"


def _remove_if_empty(folder: Path) -> None:
    with suppress(OSError):
        folder.rmdir()


def fetched(folder: Path) -> reports.Backup:
    """Describe a node's backup on this machine, as `dynamo backup` does. Raises BackupError."""
    return describe_backup(read_manifest(folder), folder)


def fetch_backups(
    connection: AdminConnection,
    directory: Path,
    node: str | None,
    timeout: float,
    progress: ProgressCallback,
) -> FetchResult:
    """Back up one node or all into a directory on this machine."""
    survey, names = choose_nodes(connection, node)
    try:
        check_links(*(parts.draft_of(directory / name) for name in names))
        with acting_as(owner_of(directory)), ExitStack() as locks:
            make_directory(directory)
            # Commands for different nodes may share the directory.
            locks.enter_context(parts.locked(directory, shared=node is not None))
            if node is not None and not os.path.lexists(directory / node):
                make_directory(draft := parts.draft_of(directory / node))
                locks.enter_context(parts.locked(draft))
                locks.callback(_remove_if_empty, draft)
            return RunFetch(connection, survey, directory, node, progress).run(timeout)
    except Denied:
        raise
    except (BackupError, StoreError) as error:
        return FetchResult([], dict.fromkeys(names, str(error)))
    except OSError as error:
        return FetchResult([], dict.fromkeys(names, _cannot_write(error, directory)))
