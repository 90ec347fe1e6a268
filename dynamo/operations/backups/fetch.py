"""Takes a backup of each node, copies it to this machine and verifies the copy.

A repeated command continues the drafts, if the nodes still hold the snapshots of that run.
Otherwise it takes a new run, which displaces the earlier one once all of it has been verified. See
`directory` for the files, and `server/snapshots/download` for the requests.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from time import monotonic
from typing import NamedTuple

from dynamo.admin.backup import (
    NO_RESPONSE,
    ask_nodes,
    choose_nodes,
    describe_backup,
    report_success,
    take_snapshots,
)
from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import ProgressCallback, ProgressReport
from dynamo.admin.transport import Denied
from dynamo.core.base import reports
from dynamo.operations.backups import directory as parts
from dynamo.operations.backups.check import check_files
from dynamo.operations.backups.coverage import absent_members, find_gaps, is_prepared_run
from dynamo.operations.backups.failed_runs import FailedRuns
from dynamo.operations.backups.node_fetch import DamagedBackup, FetchContext, NodeFetch
from dynamo.operations.backups.parallel import RateLimit, run_jobs
from dynamo.operations.backups.retention import apply_retention
from dynamo.operations.backups.reuse import EarlierTables, directories_next_to
from dynamo.operations.backups.sets import read_states
from dynamo.operations.backups.stored import Retention
from dynamo.operations.backups.table_checks import TableChecks
from dynamo.osutil.file_owners import acting_as, check_links, owner_of
from dynamo.osutil.fsync import make_directory
from dynamo.server.snapshots.checksums import is_table
from dynamo.server.snapshots.manifest import (
    CONFIG_FILE,
    DATA,
    BackupError,
    is_one_run,
    read_manifest,
)
from dynamo.server.snapshots.space import NoSpace, describe_disk, disk_id
from dynamo.storage import StoreError

RUNS_MAX = 5  # attempts while restarts or ring changes disturb the snapshots
RENEW_S, RENEW_TIMEOUT_S = 4.0, 1.0  # tells the waiting nodes that their snapshots are still wanted


class FetchOptions(NamedTuple):
    """The options of `dynamo backup --fetch`."""

    keep: int = 0  # 0 deletes nothing
    is_full: bool = False  # use nothing from earlier backups
    bytes_per_s: int = 0  # of all nodes together; 0 leaves only the limit of each


DEFAULT_OPTIONS = FetchOptions()


@dataclass
class FetchResult:
    """What a command has fetched and deleted."""

    backups: list[reports.Backup] = field(default_factory=list)
    errors: dict[str, str] = field(default_factory=dict)  # by node
    is_resumed: bool = False
    displaced: Path | None = None  # where the parts of an incomplete earlier run are now
    transferred_bytes: int = 0
    reused_bytes: int = 0
    no_reuse_reason: str | None = None  # if it has transferred data, and reused none
    damaged: list[Path] = field(default_factory=list)  # tables of earlier backups
    unchecked: dict[str, str] = field(default_factory=dict)  # why its rows were not read, by node
    retention: Retention = field(default_factory=lambda: Retention([], {}))


class RunFetch:
    """The fetch of one run, of one node or of all, into a directory."""

    def __init__(
        self,
        connection: AdminConnection,
        directory: Path,
        node: str | None,
        progress: ProgressCallback,
        options: FetchOptions,
    ) -> None:
        self._connection, self._options = connection, options
        self._survey, _ = choose_nodes(connection, node)
        self._directory, self._node, self._on_progress = directory, node, progress
        self._held: dict[str, reports.HeldBackup] = {}  # the backups that are not published yet
        self._renewed_s = monotonic()
        self._checksums = TableChecks()
        self._snapshots: dict[str, reports.BackupNote] = {}  # the latest that nodes have taken
        self.result = FetchResult()

    @property
    def _names(self) -> list[str]:
        return [self._node] if self._node else list(self._survey.ring.nodes)

    def run(self, timeout: float) -> None:
        """Fetch the run, and apply `--keep`. Raises Denied, and records other errors."""
        directory, result = self._directory, self.result
        check_links(*(parts.draft_of(directory / name) for name in self._names))
        with acting_as(owner_of(directory)):
            try:
                with ExitStack() as locks:
                    self._lock(locks, timeout)
                    self._fetch_run(timeout)
            except Denied:  # an OSError, which every node would raise
                raise
            except (BackupError, StoreError, OSError) as error:
                result.errors = dict.fromkeys(self._names, _error_text(error, directory))
            if not result.errors:
                report_success(self._connection, self._survey, result.backups)
            if self._options.keep and self._snapshots:
                self._prune()

    def _lock(self, locks: ExitStack, timeout: float) -> None:
        directory, node = self._directory, self._node
        if not directory.exists():
            self._with_room(partial(make_directory, directory), timeout)
            if node is None:
                locks.callback(_remove_if_empty, directory)
        # Commands for different nodes may share the directory.
        locks.enter_context(parts.locked(directory, shared=node is not None))
        if node is not None and not os.path.lexists(directory / node):
            draft = parts.draft_of(directory / node)
            self._with_room(partial(make_directory, draft), timeout)
            locks.enter_context(parts.locked(draft))
            locks.callback(_remove_if_empty, draft)

    def _fetch_run(self, timeout: float) -> None:
        """Resume or take the run, and fetch it."""
        directory, result = self._directory, self.result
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
            if existing and (silent := self._survey.silent):  # this run would be incomplete too
                result.errors = {x: self._connection.explained(x, NO_RESPONSE) for x in silent}
                return
            self._take(timeout)
        result.is_resumed = own is not None
        result.backups += [fetched(directory / name) for name in own or ()]
        result.unchecked = {
            name: "an earlier command could not check them"
            for name in own or ()
            if not existing[name].get("rows_checked", True)
        }
        earlier = [name for name in existing if name not in (own or ())]
        self._fetch_nodes(may_publish=not earlier)
        if earlier and not result.errors:
            result.displaced = parts.move_incomplete(directory, earlier)
            for name in [*self._held]:
                self._publish(name)
        if not result.errors and not self._node:
            self._check_coverage()

    def _resume(self, existing: Mapping[str, reports.BackupNote]) -> list[str] | None:
        """Continue the drafts' run if it can be completed, and return its finished parts."""
        drafts = {x: y for x, y in parts.read_drafts(self._directory).items() if x in self._names}
        runs = {held.get("run") for held in drafts.values()}
        own = [name for name, note in existing.items() if note.get("run") in runs]
        is_whole = sorted([*own, *drafts]) == sorted(self._names)
        if not self._node:  # a member of the run may have left since
            is_whole &= not absent_members([*drafts.values(), *(existing[x] for x in own)])
        is_resumable = len(runs) == 1 and (None in runs) == bool(self._node) and is_whole
        if self._options.is_full:  # the interrupted command may have linked tables
            is_resumable &= all(x.stat().st_nlink == 1 for x in self._directory.glob("*/*/*.sst"))
        if (
            is_resumable
            and self._renew(drafts, self._connection.query_timeout)
            and not any(check_files(self._directory / x, existing[x], self._progress) for x in own)
        ):
            self._held, self._snapshots = drafts, {x: existing[x] for x in own} | drafts
            return own
        self._release(drafts)
        return None

    def _take(self, timeout: float) -> None:
        for _ in range(RUNS_MAX):
            self._on_progress(ProgressReport("snapshots", 0, len(self._names)))
            run = take_snapshots(self._connection, self._survey, self._node, "", timeout)
            self.result.errors = run.errors
            if not run.is_disturbed:
                break
            self._release(run.notes)
            self._survey, _ = choose_nodes(self._connection, self._node)
        else:
            return
        for name, held in run.notes.items():
            self._held[name] = self._snapshots[name] = held
        try:
            for name, held in self._held.items():
                self._with_room(partial(parts.begin_draft, self._directory / name, held), timeout)
        except OSError:
            self._release(self._held)
            raise

    def _fetch_nodes(self, may_publish: bool) -> None:
        """Fetch and verify the backups that the nodes hold."""
        directory, options, result = self._directory, self._options, self.result
        sources = [] if options.is_full else directories_next_to(directory)
        uids = {(parts.draft_of(directory / name) / DATA).lstat().st_uid for name in self._held}
        earlier = EarlierTables(sources, self._checksums, uids)
        limit = RateLimit(options.bytes_per_s)
        context = FetchContext(self._connection, self._checksums, earlier, limit)
        fetches = {
            name: NodeFetch(context, self._survey.ring.nodes[name], directory / name, held)
            for name, held in self._held.items()
        }
        keep_bytes = self._bytes_to_keep_free()
        for fetch in fetches.values():
            fetch.keep_free_bytes = keep_bytes
        total = sum(fetch.total_bytes for fetch in fetches.values())

        def report() -> None:
            done = sum(fetch.done_bytes for fetch in fetches.values())
            self._progress(ProgressReport("bytes", done, total))

        left = fetches
        while left := self._fetch_round(left, report, may_publish):
            missing_bytes = sum(fetch.total_bytes - fetch.done_bytes for fetch in left.values())
            if not self._make_room(missing_bytes + keep_bytes):
                break
        result.transferred_bytes = sum(fetch.transferred_bytes for fetch in fetches.values())
        result.reused_bytes = sum(fetch.reused_bytes for fetch in fetches.values())
        result.damaged = sorted(earlier.damaged)
        if result.transferred_bytes and not result.reused_bytes:
            if options.is_full:
                result.no_reuse_reason = "--full was given"
            elif any(is_table(name) for x in fetches.values() for name in x.held["files"]):
                result.no_reuse_reason = earlier.explain_no_reuse()
            else:
                result.no_reuse_reason = "only the tables of RocksDB can be reused"

    def _fetch_round(
        self, fetches: Mapping[str, NodeFetch], report: Callable[[], None], may_publish: bool
    ) -> dict[str, NodeFetch]:
        """Copy from the nodes at once, and verify each in turn. Return those that lack space."""
        result, short = self.result, {}
        with closing(run_jobs({name: x.copy for name, x in fetches.items()}, report)) as jobs:
            for name, finish_copy in jobs:
                result.errors.pop(name, None)
                try:
                    finish_copy()
                    for why in fetches[name].verify(self._progress):
                        result.unchecked[name] = why
                    if may_publish:
                        self._publish(name)
                except Denied:
                    raise
                except (BackupError, OSError) as error:
                    result.errors[name] = _error_text(error, self._directory / name)
                    if isinstance(error, DamagedBackup):  # so that the next command takes a new one
                        self._release({name: self._held.pop(name)}, file=error.file)
                    elif _lacks_space(error):
                        short[name] = fetches[name]
        return short

    def _with_room(self, write: Callable[[], None], timeout: float) -> None:
        """Call a function that writes little, and make room for it if necessary."""
        while True:
            try:
                return write()
            except OSError as error:
                if not _lacks_space(error) or not self._options.keep:
                    raise
                if not self._snapshots:  # only they show which runs the ring has replaced
                    run = take_snapshots(self._connection, self._survey, self._node, "", timeout)
                    self._release(run.notes)
                    self._snapshots = run.notes
                if not self._make_room():
                    raise

    def _make_room(self, needed_bytes: int | None = None) -> bool:
        """Delete a failed run if `--keep` allows that, and return whether there was one."""
        if self._options.keep and self._snapshots:
            with suppress(OSError):
                runs = self._failed_runs()
                return runs.make_room(needed_bytes or runs.new_bytes(self._options.is_full))
        return False

    def _bytes_to_keep_free(self) -> int:
        """The space that a node may need on the destination's disk, even one that is down."""
        directory = self._directory.resolve()
        disks, own = [x["disk"] for x in self._held.values()], disk_id(directory)
        if shared := [disk["keep_bytes"] for disk in disks if disk["id"] == own]:
            return max(shared)
        is_own_volume = os.path.ismount(directory.parent) and directory.parent != Path("/")
        return 0 if is_own_volume else describe_disk(directory, directory, 0)["keep_bytes"]

    def _failed_runs(self) -> FailedRuns:
        check = partial(check_files, progress=self._progress, checksums=self._checksums)
        return FailedRuns(self._directory.resolve(), self._snapshots, self.result.retention, check)

    def _prune(self) -> None:
        """Apply `--keep`. Whatever goes wrong here, the new backup is as good as it was."""
        directory, keep, result = self._directory.resolve(), self._options.keep, self.result
        deleted, kept = result.retention
        try:
            if not result.unchecked:
                self._failed_runs().limit(keep)
            if not result.errors:
                retention = apply_retention(directory, keep, self._on_progress, self._checksums)
                deleted += retention.deleted
                kept.clear()
                kept.update(retention.kept)
        except (BackupError, OSError) as error:
            kept[directory.parent] = f"its backups could not be listed ({error})"

    def _publish(self, name: str) -> None:
        parts.publish(self._directory / name)
        self.result.backups.append(fetched(self._directory / name))
        self._release({name: self._held.pop(name)})

    def _check_coverage(self) -> None:
        """Check the directory as `verify` does, apart from what was checked for each part."""
        notes, result = [*parts.read_parts(self._directory).values()], self.result
        if is_prepared_run(notes):
            return
        if absent := absent_members(notes):
            result.errors = dict.fromkeys(absent, "its backup is missing")
        elif not result.unchecked and (gaps := find_gaps(notes, read_states(self._directory))):
            result.errors = dict.fromkeys(self._names, gaps[0])

    def _progress(self, report: ProgressReport) -> None:
        self._on_progress(report)
        if monotonic() - self._renewed_s >= RENEW_S:
            self._renew(self._held, RENEW_TIMEOUT_S)

    def _renew(self, backups: Mapping[str, reports.HeldBackup], timeout: float) -> bool:
        """Keep the nodes from deleting their backups. Return whether they all have them."""
        errors = self._ask_holders(backups, timeout, action=reports.READ, file=CONFIG_FILE)
        self._renewed_s = monotonic()
        return not errors

    def _release(self, backups: Mapping[str, reports.HeldBackup], file: str = "") -> None:
        """Delete backups on their nodes. A node that misses this does so by itself later."""
        self._ask_holders(
            backups, self._connection.query_timeout, action=reports.RELEASE, file=file
        )

    def _ask_holders(
        self, backups: Mapping[str, reports.HeldBackup], timeout: float, **fields: str
    ) -> dict[str, str]:
        """Send a request about each backup to its node, and return the errors."""
        requests = {name: {"id": held["id"], **fields} for name, held in backups.items()}
        return ask_nodes(self._connection, requests, self._survey.ring.nodes, timeout)[1]


def _lacks_space(error: Exception) -> bool:
    return isinstance(error, NoSpace) or getattr(error, "errno", 0) in (errno.ENOSPC, errno.EDQUOT)


def _error_text(error: Exception, path: Path) -> str:
    if isinstance(error, OSError):
        return f"cannot write {error.filename or path}: {error.strerror}"
    return str(error)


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
    options: FetchOptions = DEFAULT_OPTIONS,
) -> FetchResult:
    """Back up one node or all into a directory on this machine."""
    fetch = RunFetch(connection, directory, node, progress, options)
    fetch.run(timeout)
    return fetch.result
