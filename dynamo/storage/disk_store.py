"""The `Store` contract for a data directory, independent of the engine.

disk_format      the keys on disk, and the directory's owner
write_buffer     the open batch
log_sync         when and in which thread the log is synced
prefetched_rows  rows that threads have read from a slow disk
space_policy     the free space that the store keeps
runs             how the last run ended
losses           key ranges lost to corruption
displacement     whether another program has deleted or replaced the directory
lost_log         a write-ahead log that another program has deleted or truncated
log_position     how much of that log the next start must find
"""

from __future__ import annotations

import json
import logging
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import NoReturn

from dynamo.core.base import spaces
from dynamo.core.base.store import Loader
from dynamo.storage.ballast import Ballast
from dynamo.storage.contract import (
    CACHE_BYTES,
    Page,
    Row,
    StoreDisplaced,
    StoreError,
    StoreFailed,
    StoreMismatch,
    check_range,
    pages,
)
from dynamo.storage.disk_format import (
    BASE_FORMAT,
    FORMAT,
    IDENTITY_KEY,
    PREFIX,
    RUN_KEY,
    Changes,
    KeyRange,
    check_identity,
    current_format,
    identity_row,
)
from dynamo.storage.disk_waits import WAIT_S_MIN
from dynamo.storage.displacement import DisplacementCheck
from dynamo.storage.loader import Cursor, DiskLoader
from dynamo.storage.locking import LOCK_FILE
from dynamo.storage.log_position import LogPosition, expected_position
from dynamo.storage.log_sync import LogSyncer, SyncState
from dynamo.storage.losses import METADATA_SPACES, Losses, LossListener
from dynamo.storage.lost_log import SAVED, SHORTENED, LostLog
from dynamo.storage.obsolete import PARTITION_BYTES, ObsoleteBytes, partition_bytes
from dynamo.storage.prefetched_rows import UNCACHED, PrefetchedRows, Uncached
from dynamo.storage.read_speed import ReadSpeed
from dynamo.storage.runs import StoreRun
from dynamo.storage.space_policy import SpacePolicy
from dynamo.storage.thread_pool import ThreadPool
from dynamo.storage.write_buffer import WriteBuffer

# Prefetched rows take this share of the cache size in addition. A larger cache than the default
# does not raise that, because a range delete examines them all.
PREFETCHED_SHARE = 0.25

# The spaces whose growth the store measures itself, with a read before each write. That is too slow
# for OBJECTS, whose growth the core knows (see `record_object_growth`).
_MEASURED_SPACES = frozenset((spaces.HINTS, spaces.ASIDE))

# Directories in which a commit or read failed. A second store there, in the same process, would
# trust pages that are in the kernel's cache but not on disk (S3).
_stopped: dict[str, str] = {}
# Stores whose directory was replaced. Closing one, even by garbage collection, would write there.
_displaced: list[DiskStore] = []

log = logging.getLogger("dynamo.storage")


class DiskStore(ABC):
    """A store in a data directory. A subclass provides the database."""

    # CPython looks up attributes slowly in an object that has 30 or more without slots.
    __slots__ = (
        "_ballast", "_buffer", "_cache_bytes", "_disk_loader", "_displacement", "_failure",
        "_log_truncated", "_losses", "_open", "_owner", "_path", "_position", "_repaired",
        "_reserve", "_run", "_running", "_syncer", "_syncs", "durability", "fresh",
        "is_format_raised", "loader", "lost_log", "may_have_lost_unsynced", "obsolete",
        "prefetched", "read_speed", "readers", "slow_syncs", "unclean", "undeleted",
    )  # fmt: skip

    engine: str
    database_file: str  # one that every database of the engine has
    log_pattern: str  # the name of the write-ahead log, for messages
    has_range_tombstones = False
    # The files that the engine never replaces while it is open. Without the lock, a second process
    # could open the database and delete the log.
    fixed_files: tuple[str, ...] = (LOCK_FILE,)
    keeps_cursors = False  # whether a `_cursor` may stay open across commits

    def __init__(
        self,
        path: Path,
        durability: str,
        cluster: str,
        node: str,
        interval_ms: int = 1000,
        monotonic: Callable[[], float] | None = None,
        reserve_bytes: int | None = None,
        cache_bytes: int | None = None,
    ) -> None:
        if (stopped := _stopped.get(os.path.realpath(path))) is not None:
            raise StoreFailed(stopped)
        self.durability = durability
        self._path = path
        self._owner = cluster, node
        self._buffer = WriteBuffer()
        self._syncs = SyncState(monotonic if durability == "interval" else None, interval_ms)
        self.slow_syncs = False
        self._syncer: LogSyncer | None = None
        self._cache_bytes = cache_bytes
        self.read_speed = ReadSpeed()
        self.readers = ThreadPool("dynamo-read")
        prefetched_bytes = int(min(cache_bytes or CACHE_BYTES, CACHE_BYTES) * PREFETCHED_SHARE)
        self.prefetched = PrefetchedRows(
            self.readers, self._read_in_thread, self.read_speed, prefetched_bytes
        )
        self._failure = ""
        self._running = False  # opening has finished, so the flags (see `Store`) are final
        self._log_truncated = False  # recovery may have dropped acknowledged writes
        self._repaired = False  # recovery may have restored deleted rows
        self.lost_log: LostLog | None = None  # the latest one of this run
        self.loader: Loader | None = None
        self._disk_loader: DiskLoader | None = None
        self._ballast = Ballast(path)
        self._reserve = SpacePolicy(path, reserve_bytes, self._buffer, self._ballast)
        try:
            if self._reserve.is_exhausted:
                self._ballast.release()
            self._start(cluster, node)
        finally:
            self._ballast.restore()

    def _start(self, cluster: str, node: str) -> None:
        path = self._path
        self._open_database()
        self.obsolete = ObsoleteBytes(path)
        self._open = True
        try:
            self._losses = Losses(path)
            for gap in self._losses.gaps:
                self._buffer.delete_unless_written(gap.stale)
            self._check_recovered_position()
            self._begin_run(cluster, node)
            self._displacement = DisplacementCheck(path, self.fixed_files, self.database_file)
            self._position = LogPosition(path)
            self._record_position()
            self._running = True
        except Exception as error:
            self._release()
            if isinstance(error, StoreError):
                raise
            raise self._opening_error(error) from error

    # --- The engine ------------------------------------------------------------------------------

    @abstractmethod
    def _open_database(self) -> None:
        """Lock the directory, and open or create the database. Raises StoreError."""

    @abstractmethod
    def _opening_error(self, error: Exception) -> StoreError:
        """Explain an error of the engine or the system that occurred while opening."""

    @abstractmethod
    def _is_empty(self) -> bool:
        """Whether the database has no rows."""

    @abstractmethod
    def _read(self, key: bytes) -> bytes | None:
        """Return the value of an on-disk key from the database, and handle any error."""

    @abstractmethod
    def _read_in_thread(self, key: bytes) -> bytes | None:
        """Like `_read`, but it lets other threads run, and raises the engine's errors."""

    def _read_cached(self, key: bytes) -> bytes | Uncached | None:
        """Look into the engine's cache, if that is possible. None can also mean an error."""
        return UNCACHED

    @abstractmethod
    def _page(self, space: int, end: bytes | None, start: bytes, rows_max: int) -> Page:
        """Return up to `rows_max` rows from `start`, merged with the open batch."""

    @abstractmethod
    def _page_reverse(self, space: int, start: bytes, end: bytes, rows_max: int) -> Page:
        """Return up to `rows_max` rows before `end`, last first."""

    @abstractmethod
    def _cursor(
        self, space: int, start: bytes, end: bytes | None, expected: int, reverse: bool
    ) -> Cursor:
        """Yield the committed rows of a range for `Loader.rows`."""

    @abstractmethod
    def _first_keys(self, space: int, start: bytes, end: bytes, limit: int) -> list[bytes]:
        """Return the first committed keys of a range. It may stop early, as at corruption."""

    @abstractmethod
    def _apply(self, deleted: Sequence[KeyRange], changes: Changes, sync: bool) -> None:
        """Delete the ranges and then make the changes, atomically."""

    @abstractmethod
    def _log_sync(self) -> Callable[[], None]:
        """Return a function that syncs the changes applied so far. Any thread may call it."""

    @abstractmethod
    def _log_position(self) -> int:
        """Return a number that increases with every `_apply`, and that recovery restores."""

    @abstractmethod
    def _find_lost_log(self) -> LostLog | None:
        """Return a write-ahead log that another program has changed. Raises OSError."""

    @abstractmethod
    def _replace_log(self) -> str:
        """Copy a lost log's writes into the database, and start a new log. Return their state."""

    @abstractmethod
    def _persist(self, what: str, write: Callable[[], None]) -> None:
        """Call `write`, and retry if the engine can recover. Otherwise stop the store (S3)."""

    @abstractmethod
    def _has_room(self, free: int, reserve: int) -> bool:
        """Whether `free` bytes cover the reserve and the writes that the engine has deferred."""

    @abstractmethod
    def _deferred_bytes(self) -> int:
        """Return the space that committed rows will take when they are copied from the log."""

    def _spare_bytes(self, free: int) -> int:
        """Return the free space less what the engine needs for the work that it has deferred."""
        return free

    def _must_pause(self, room: int) -> bool:
        """Whether `room` bytes are too few for further writes."""
        return room < 0

    @abstractmethod
    def disk_bytes(self) -> int:
        """Return the size of the database's files."""

    @abstractmethod
    def _detach(self) -> None:
        """Close the database and unlock the directory. Safe to repeat."""

    # --- Opening ---------------------------------------------------------------------------------

    def _check_recovered_position(self) -> None:
        """Notice if recovery has ended before the writes that the last run had made."""
        if not self._repaired and self._log_position() < expected_position(self._path):
            self._log_truncated = True
            self.lost_log = LostLog(self._path / self.log_pattern, SHORTENED)
            log.error(f"this node has lost its latest writes: {self.lost_log}")

    def _begin_run(self, cluster: str, node: str) -> None:
        """Evaluate the last run, and durably record a new one that only `close` marks as clean."""
        created = self._claim(cluster, node)
        last = json.loads(self.get(spaces.META, RUN_KEY[1:]) or b"{}")
        for space in METADATA_SPACES:  # find corruption here, while the flags can still report it
            for _ in self.scan(space):
                pass
        lost_rows = self._log_truncated or self._losses.include_metadata()
        run = self._run = StoreRun(
            self._path, self.durability, last, created, lost_rows=lost_rows, repaired=self._repaired
        )
        self.fresh, self.unclean, self.may_have_lost_unsynced = run.fresh, run.unclean, run.outrun
        self.undeleted = run.undeleted
        rows = {RUN_KEY: run.row(clean=False, pending=run.flags_pending)}
        stored = self.get(spaces.META, IDENTITY_KEY[1:])
        format_number = BASE_FORMAT if created else current_format(stored)
        self.is_format_raised = format_number == FORMAT
        if stored != (identity := identity_row(*self._owner, format_number)):
            rows[IDENTITY_KEY] = identity
        self._persist("a write", lambda: self._apply((), rows, sync=True))
        run.begin()

    def _claim(self, cluster: str, node: str) -> bool:
        """Return True if the directory is new. Raises StoreMismatch if it has another owner."""
        row = self.get(spaces.META, IDENTITY_KEY[1:])
        if row is not None:
            check_identity(self._path, row, cluster, node)
            return False
        if self._repaired or self._losses.include_metadata():
            return False  # the identity row was lost
        # There is no identity row. An interrupted creation leaves no rows at all, because the first
        # batch holds the identity. Any rows here therefore belong to another program.
        if not self._is_empty():
            raise StoreMismatch(
                f"{self._path} holds a database of another program. "
                "Give the node an empty directory."
            )
        return True

    # --- Rows ------------------------------------------------------------------------------------

    def get(self, space: int, key: bytes) -> bytes | None:
        if not self._open:
            self._raise_closed()
        if key in self._buffer.writes[space]:
            return self._buffer.writes[space][key]
        if self._buffer.deleted_ranges and self._buffer.is_range_deleted(space, key):
            return None
        key = PREFIX[space] + key
        if self.read_speed.is_timing:
            kept = self.prefetched.get(key)
            return self.read_speed.timed(self._read, key) if kept is UNCACHED else kept
        began_s = perf_counter()
        value = self._read(key)
        if perf_counter() - began_s >= WAIT_S_MIN:
            self.read_speed.on_long_read()
        return value

    def get_many(self, space: int, keys: list[bytes]) -> list[bytes | None]:
        if not self._open:
            self._raise_closed()
        values: list[bytes | None] = []
        speed = self.read_speed
        is_changed = not self._buffer.writes[space].keys().isdisjoint(keys)
        if not (is_changed or self._buffer.deleted_ranges or speed.is_timing):
            read, prefix, began_s = self._read, PREFIX[space], perf_counter()
            for key in keys:
                values.append(read(prefix + key))
                now_s = perf_counter()
                if now_s - began_s >= WAIT_S_MIN:
                    speed.on_long_read()
                    break
                began_s = now_s
        blocked_reads = speed.blocked_reads
        for key in keys[len(values) :]:
            values.append(self.get(space, key))
            if speed.blocked_reads != blocked_reads:
                break
        return values

    def put(self, space: int, key: bytes, value: bytes) -> None:
        if not self._open:
            self._raise_closed()
        assert type(key) is bytes, "keys are bytes"
        assert type(value) is bytes, "values are bytes"
        if space in _MEASURED_SPACES:
            self._measure(space, key, len(key) + len(value))
        # `WriteBuffer.put_many` for one row. A call would add 1% to the bytecodes of a request.
        self._buffer.writes[space][key] = value
        self._buffer.put_bytes += len(key) + len(value)
        self._buffer.is_dirty = True

    def put_many(self, space: int, rows: dict[bytes, bytes]) -> None:
        if not self._open:
            self._raise_closed()
        if space in _MEASURED_SPACES:
            for key, value in rows.items():
                self._measure(space, key, len(key) + len(value))
        self._buffer.put_many(space, rows)

    def delete(self, space: int, key: bytes) -> None:
        if not self._open:
            self._raise_closed()
        if space in _MEASURED_SPACES:
            self._measure(space, key, 0)
        self._buffer.delete(space, key)

    def delete_range(self, space: int, start: bytes, end: bytes | None) -> None:
        if not self._open:
            self._raise_closed()
        if not check_range(start, end):
            return
        if space in self.obsolete.by_space:
            self.obsolete.record_growth(space, -self._range_bytes(space, start, end))
        self._buffer.delete_range(space, start, end)

    def scan(
        self,
        space: int,
        start: bytes = b"",
        end: bytes | None = None,
        limit: int | None = None,
    ) -> Iterator[Row]:
        if not self._open:
            self._raise_closed()
        return pages(partial(self._page, space, end), start, limit)

    def keys(self, space: int, start: bytes, end: bytes, limit: int) -> list[bytes]:
        if not self._open:
            self._raise_closed()
        is_changed = self._buffer.deleted_ranges or self._buffer.writes_between(space, start, end)
        keys = [] if is_changed or start >= end else self._first_keys(space, start, end, limit)
        rest = self.scan(space, keys[-1] + b"\0" if keys else start, end, limit - len(keys))
        return keys + [key for key, _ in rest]

    def scan_reverse(
        self, space: int, start: bytes, end: bytes, limit: int | None = None
    ) -> Iterator[Row]:
        if not self._open:
            self._raise_closed()
        return pages(partial(self._page_reverse, space, start), end, limit)

    def report_losses(self, listener: LossListener) -> None:
        self._losses.report_to(listener)

    def allow_read_ahead(self) -> None:
        """Provide a `loader`."""
        self.loader = self._disk_loader = DiskLoader(self._cursor, self._read, self.keeps_cursors)

    # --- Slow reads ------------------------------------------------------------------------------

    @property
    def slow_reads(self) -> bool:
        return self.read_speed.is_slow

    def peek(self, space: int, key: bytes) -> bytes | Uncached | None:
        """Predict the result of `get` without reading the disk. Only `get` is reliable."""
        if not self._open:
            self._raise_closed()
        key = PREFIX[space] + key
        kept = self.prefetched.get(key)
        return self._read_cached(key) if kept is UNCACHED else kept

    def prefetch(self, space: int, key: bytes, done: Callable[[], None]) -> bool:
        """Read a row for a later `get`. Return whether a thread does, and `done` will be called."""
        if not self._open:
            self._raise_closed()
        return self.prefetched.prefetch(PREFIX[space] + key, self._read, done)

    # --- Batches ---------------------------------------------------------------------------------

    def unsynced_keys(self) -> list[bytes] | None:
        if self.durability != "fsync" or not self._buffer.is_dirty or self._losses.is_reported:
            return None
        return self._buffer.deferrable_keys()

    def write(self) -> bool:
        if not self._open:
            self._raise_closed()
        if self.durability != "fsync" or not self._buffer.is_dirty:
            return False
        self._check_displacement(thoroughly=False)
        if self.slow_syncs:
            self._syncs.defer(self._buffer.deferrable_keys())
        self._persist_batch("a write", lambda: self._write(sync=False))
        return True

    def commit(self, sync: bool = False) -> None:
        if not self._open:
            self._raise_closed()
        if self._syncer is not None and self._syncer.is_running:
            self._await_sync()
        syncs, settles_losses = self._syncs, self._losses.is_reported
        if self._buffer.is_dirty:
            self._check_displacement(thoroughly=False)
        elif not (settles_losses or (syncs.has_unsynced and (sync or syncs.is_due()))):
            return  # a step of reads or acknowledgements
        if settles_losses:
            self._losses.begin_commit()
        if self._syncer is None:
            self._persist_batch("a commit", lambda: self._write(sync or syncs.is_due()))
        else:
            self._syncer.run(lambda: self._persist_batch("a commit", lambda: self._write(True)))
            self.slow_syncs = self._syncer.is_slow
            syncs.end_step()
        if settles_losses:
            self._losses.end_commit(synced=not syncs.has_unsynced)

    def _persist_batch(self, what: str, write: Callable[[], None]) -> None:
        """Like `_persist`, but on an exhausted disk, with the space of the ballast."""
        if self._reserve.is_exhausted:
            self._ballast.release()
        try:
            self._persist(what, write)
        finally:
            self._ballast.restore()

    def _write(self, sync: bool) -> None:
        if self._buffer.is_dirty:
            deleted, changes = self._batch()
            self._apply(deleted, changes, sync)
            if self.prefetched.is_used:
                self.prefetched.on_write(deleted, changes)
            if self._run.flags_pending:
                self._run.settle_flags()
            self._buffer.clear()
            self._reserve.clear_cache()
        elif sync and self._syncs.has_unsynced:
            self._sync_log()
        elif not self._syncs.has_unsynced:
            return
        self._syncs.record_write(sync)

    def _sync_log(self) -> None:
        """Make all applied changes survive a power failure."""
        self._log_sync()()

    def _batch(self) -> tuple[list[KeyRange], dict[bytes, bytes | None]]:
        """Return the open batch, with the store's own rows that must change together with it."""
        deleted, changes = self._buffer.disk_batch()
        if self._run.flags_pending:
            # In the same batch as the node's response to the flags, so that neither exists alone.
            changes[RUN_KEY] = self._run.row(clean=False, pending=False)
        return deleted, changes

    # --- Background syncs ------------------------------------------------------------------------

    def allow_background_syncs(self) -> LogSyncer:
        """Let `slow_syncs` become True. Call `finish_sync` when the syncer signals."""
        assert self.durability == "fsync", "at other levels, commits rarely sync"
        self._syncer = LogSyncer()
        return self._syncer

    def defer(self) -> list[bytes] | None:
        self.write()
        keys = self._syncs.end_step()
        return None if self._losses.is_reported else keys

    def begin_sync(self) -> None:
        assert self._syncer is not None
        self._syncer.begin(self._log_sync())
        self._syncs.record_sync()

    def finish_sync(self) -> int | None:
        assert self._syncer is not None
        if not self._open:
            self._raise_closed()
        if self._syncer.is_running and not self._syncer.has_ended:
            return None
        self._await_sync()
        self.slow_syncs = self._syncer.is_slow
        return self._syncer.last_us

    def _await_sync(self) -> None:
        """Wait for the background sync, if any. The kernel reports a failure to only one sync."""
        if self._syncer is not None and self._syncer.is_running:
            try:
                self._syncer.wait()
            except Exception as error:
                raise self._fail("a sync", str(error)) from error

    # --- Disk space ------------------------------------------------------------------------------

    def has_write_backlog(self) -> bool:
        return False

    def raise_format(self) -> None:
        self.put(spaces.META, IDENTITY_KEY[1:], identity_row(*self._owner, FORMAT))
        self.is_format_raised = True

    def has_free_space(self) -> bool:
        return self._reserve.has_space(self._has_room)

    def reserve_left(self) -> float:
        return self._reserve.share_left(self._deferred_bytes)

    def can_write(self) -> bool:
        return self._reserve.can_write(self._must_pause)

    def is_reserve_low(self) -> bool:
        """Whether the writes that a full disk accepts have used up much of the reserve."""
        return self._reserve.is_low(self._spare_bytes)

    def record_object_growth(self, size: int) -> None:
        """Record the growth of OBJECTS apart from range deletes, and save `obsolete`."""
        self.obsolete.record_growth(spaces.OBJECTS, size)
        if self._open and self.obsolete.is_unsaved():
            self._check_displacement(thoroughly=True)
            self.obsolete.save()

    def _measure(self, space: int, key: bytes, size: int) -> None:
        old = self.get(space, key)
        self.obsolete.record_growth(space, size if old is None else size - len(key) - len(old))

    def _range_bytes(self, space: int, start: bytes, end: bytes | None) -> int:
        """Estimate the size of one partition of a space, or else of the whole space."""
        if len(start) == PARTITION_BYTES and end is not None:
            return partition_bytes(partial(self.scan, space), start)
        return self.disk_bytes() if any(self.scan(space, start, end, 1)) else 0

    def table_descriptors(self) -> int:
        """How many descriptors the store needs to keep its tables open."""
        return 0

    def directory_error(self) -> str:
        return self._reserve.directory_error

    # --- Changes by other programs ---------------------------------------------------------------

    def check_files(self) -> None:
        if not self._open:
            return
        self._check_displacement(thoroughly=True)
        if reason := self._displacement.describe_missing():
            if reason != self.directory_error():
                log.error(f"this node is rejecting writes: {reason}")
            self._reserve.pause(reason)
            return
        self._check_log()
        self._reserve.pause(str(self._unsaved_log() or ""))
        self._record_position()
        self._reserve.keep_ballast()

    def _check_log(self) -> None:
        """Make the writes of a lost log durable again, if that is possible."""
        lost = unsaved = self._unsaved_log()
        with suppress(OSError):  # the next check tries again
            lost = self._find_lost_log() or unsaved
        if lost is None:
            return
        self._await_sync()
        lost.state = self._replace_log()
        self.lost_log = lost
        if lost.state == SAVED:
            log.warning(f"this node has saved its writes and started a new log, because {lost}")
        elif unsaved is None:
            log.error(f"this node is rejecting writes: {lost}")

    def _unsaved_log(self) -> LostLog | None:
        return self.lost_log if self.lost_log and self.lost_log.pauses_writes else None

    def _record_position(self) -> None:
        is_syncing = self._syncer is not None and self._syncer.is_running
        self._position.record(self._log_position(), not (is_syncing or self._syncs.has_unsynced))

    def _check_displacement(self, thoroughly: bool) -> None:
        if self._displacement.is_displaced(thoroughly):
            raise self._abandon()

    def _abandon(self) -> StoreDisplaced:
        """Stop the store without touching its path again."""
        self._open = False
        missing = self._displacement.missing
        detail = f", or {missing} was deleted" if missing and not os.path.exists(missing) else ""
        self._failure = (
            f"{self._path} was replaced or restored while its node was running{detail}. The node "
            "has stopped, to leave both versions unchanged. Start it again to use the files that "
            "are there now."
        )
        _displaced.append(self)
        return StoreDisplaced(self._failure)

    # --- Closing ---------------------------------------------------------------------------------

    def close(self, clean: bool = True) -> None:
        try:
            if self._open:
                self._check_displacement(thoroughly=True)
                if self._displacement.missing and self._path.is_dir():  # a restore may have begun
                    raise self._abandon()
                self._await_sync()
            if clean and self._open:
                self._end_run()
        finally:
            self._release()

    def _end_run(self) -> None:
        """Write the open batch and the clean shutdown record in one synced write."""

        def write() -> None:
            pending = self._run.flags_pending and not self._buffer.is_dirty
            deleted, changes = self._batch()
            changes[RUN_KEY] = self._run.row(clean=True, pending=pending)
            self._apply(deleted, changes, sync=True)

        self._persist_batch("the last commit", write)
        self._syncs.record_sync()
        self._record_position()

    def _release(self) -> None:
        self._open = False
        if self._syncer is not None:
            syncer, self._syncer = self._syncer, None
            syncer.close()
        self.readers.close()
        if self not in _displaced:
            self._detach()

    def _fail(self, what: str, why: str) -> StoreFailed:
        self._open = False
        self._failure = (
            f"{what} failed in {self._path}: {why}. The store is stopped, because the state on "
            "disk is unknown until a new process reads it. Fix the cause and restart the node."
        )
        _stopped[os.path.realpath(self._path)] = self._failure
        if self._running:
            self._run.fail()
        return StoreFailed(self._failure)

    def _raise_closed(self) -> NoReturn:
        if self._failure:
            raise StoreFailed(self._failure)
        raise StoreError(f"the store in {self._path} is closed")
