"""A simulated machine: a persistent disk, a restartable process, and its own clocks.

A process can crash at three points in a step (N1 defines the required result):

    before the commit    the batch is lost, as is the outbox except for messages sent early
    after the commit     the rows are stored, but no further message is sent
    while sending        the rows are stored, and some messages are sent

A disk with `sync_ms` syncs in the background. A crash then also cuts the power, which loses any
suffix of the batches that are not synced yet.

A disk with `size_bytes` is full while its keys and values, in all spaces, take that many bytes. It
still stores what its node writes, as a real one does in its reserve.

The disk survives a crash. These disk faults can be injected:

    full         free space is below the reserve, and `has_free_space` is false
    exhausted    the reserve of a full disk is used up too, and `can_write` is false
    unreadable   the next row read fails, and the store becomes unusable (S3)
    fsync        the next commit fails, and the store becomes unusable; the batch may or may not
                 have persisted
    power        with durability "interval", a suffix of the unsynced commits is lost (S1: never
                 part of a batch)
    rot          one byte of a record is permanently changed
    block        adjacent rows become unreadable, and are dropped when an access or the compaction
                 after the next write discovers it
    forget       a row vanishes; only while the process is down, since it might be cached

The monotonic clock has an arbitrary origin, may drift, and stops while the host is frozen. The wall
clock may jump.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from dynamo.core.base import frames
from dynamo.core.base.spaces import ALL, DEFERRABLE, HINTS, OBJECTS
from dynamo.core.base.stamps import StampCheck
from dynamo.core.base.store import Row
from dynamo.core.node import Node
from dynamo.core.values.records import CHECKSUM_BYTES, decode_hint, intact
from dynamo.sim.hardware.capacity import Capacity
from dynamo.sim.hardware.network import Frame
from dynamo.sim.hardware.step_usage import StepUsage
from dynamo.storage.contract import StoreFailed
from dynamo.storage.memory import CorruptRange, MemoryStore

REBOOT_MS = 123_456
NEVER_MS = 1 << 60

# The points at which a step may crash.
BEFORE_COMMIT, AFTER_COMMIT, WHILE_SENDING = "before commit", "after commit", "while sending"

Snapshot = list[dict[bytes, bytes]]
Change = tuple[int, bytes, bytes | None]  # space, key, previous value


class SimulatedCrash(Exception):
    """Raised to crash the process, losing uncommitted writes."""


class Disk(MemoryStore):
    """A durable disk. If `doomed`, the process crashes before the next commit with writes."""

    def __init__(
        self, durability: str = "fsync", interval_ms: int = 0, sync_ms: int = 0, size_bytes: int = 0
    ) -> None:
        super().__init__()
        self.size_bytes = size_bytes  # 0 for no limit
        self.full_ms = -1  # when its node last found that size used up
        self.short_ms = -1  # when it last found no free space, for any reason
        self.durability = durability
        self.sync_ms = sync_ms
        self.slow_syncs = bool(sync_ms) and durability == "fsync"
        self.syncs_begun = 0
        self._syncing = 0  # how many of the unsynced batches the running sync covers
        self.doomed = False
        self.fsync_fails = ""  # the fate of the next batch: "kept" or "lost"
        self.wrote = False  # the last commit had something to write
        # Called with each step's batch, and whether it was committed.
        self.watch: Callable[[list[Change], bool], None] | None = None
        self.now_ms = 0  # set by the world before each step
        self.stepping = False  # a step is running, so reads come from the node
        self.usage = StepUsage()
        self.keys_being_put: set[bytes] = set()  # if it is full, before that step
        self.rotten: dict[tuple[int, bytes], bytes] = {}  # records with a flipped byte, as stored
        self.forgotten: dict[tuple[int, bytes], bytes | None] = {}  # records that `forget` removed
        # When a compaction finds all corruption: in the next "write" or "commit".
        self.compacts = ""
        self._interval_ms = interval_ms
        self._synced_ms = 0
        self._unsynced: list[list[Change]] = []  # batches that no sync has covered

    def get(self, space: int, key: bytes) -> bytes | None:
        record = super().get(space, key)
        if self.stepping:
            self.usage.note(space, key, record)
        return record

    def scan(
        self, space: int, start: bytes = b"", end: bytes | None = None, limit: int | None = None
    ) -> Iterator[Row]:
        for key, record in super().scan(space, start, end, limit):
            if self.stepping:
                self.usage.note(space, key, record)
            yield key, record

    def delete(self, space: int, key: bytes) -> None:
        if self.stepping:  # also for each row of a range, as in SQLite
            self.usage.note(space, key, self.peek(space, key))
        super().delete(space, key)

    def bytes_in(self, space: int) -> int:
        """Return the total size of a space's keys and values."""
        rows = self._rows[space]
        return sum(map(len, rows)) + sum(map(len, rows.values()))

    @property
    def used_bytes(self) -> int:
        return sum(map(self.bytes_in, ALL))

    @property
    def is_filled(self) -> bool:
        """Whether the stored bytes have reached the size of the disk."""
        return bool(self.size_bytes) and self.used_bytes >= self.size_bytes

    def has_free_space(self) -> bool:
        if self.is_filled:
            self.full_ms = self.now_ms
        elif super().has_free_space():
            return True
        self.short_ms = self.now_ms
        return False

    def can_write(self) -> bool:
        if self.disk_exhausted:
            self.short_ms = self.now_ms
        return super().can_write()

    def write(self) -> bool:
        if self.compacts == "write":
            self._compact()
        return self.durability == "fsync" and bool(self._undo)

    def unsynced_keys(self) -> list[bytes] | None:
        return self._deferrable_keys() if self.durability == "fsync" and self._undo else None

    def _deferrable_keys(self) -> list[bytes] | None:
        if self._reported or any(space not in DEFERRABLE for space, _, _ in self._undo):
            return None
        return [key for _, key, _ in self._undo]

    def defer(self) -> list[bytes] | None:
        keys = self._deferrable_keys()
        if keys:
            self._write_batch(synced=False)
        return keys

    def begin_sync(self) -> None:
        self._syncing = len(self._unsynced)
        self.syncs_begun += 1

    def finish_sync(self) -> int | None:
        if self.fsync_fails:
            self.fsync_fails = ""
            raise StoreFailed("the disk failed to sync")
        del self._unsynced[: self._syncing]
        return self.sync_ms * 1_000

    def commit(self, sync: bool = False) -> None:
        if self._undo:
            self._write_batch(sync or self._is_sync_due())
            return
        self.wrote = False
        if self._unsynced and (sync or self._is_sync_due()):
            self._sync()
        super().commit(sync)

    def _write_batch(self, synced: bool) -> None:
        self.wrote = True
        if self.doomed:
            self.may_have_lost_unsynced = True
            self._notify(self._undo, False)
            raise SimulatedCrash
        if self.fsync_fails and (synced or not self.slow_syncs):
            self._fail_to_sync()
        # The node's response to these flags is now on disk.
        self.unclean = self.may_have_lost_unsynced = self.undeleted = False
        changes = self._undo[:]
        self._unsynced.append(changes)
        if synced:
            self._sync()
        super().commit()
        self._notify(changes, True)
        if self.compacts:
            self._compact()

    def _compact(self) -> None:
        self.compacts = ""
        self.compact()

    def _notify(self, changes: list[Change], kept: bool) -> None:
        if self.watch is not None:
            self.watch(changes, kept)

    def _is_sync_due(self) -> bool:
        return self.durability != "interval" or self.now_ms - self._synced_ms >= self._interval_ms

    def _sync(self) -> None:
        self._synced_ms = self.now_ms
        self._unsynced.clear()

    def _fail_to_sync(self) -> None:
        self.may_have_lost_unsynced = True
        changes, kept = self._undo[:], self.fsync_fails == "kept"
        self.fsync_fails = ""
        if kept:
            self._undo.clear()
            self._unsynced += [changes] if self.slow_syncs else []
            self._used = True
        self._notify(changes, kept)
        raise StoreFailed("the disk failed to sync")

    # --- faults ---------------------------------------------------------------------------------

    def _detect_corruption(self, space: int, key: bytes, value: bytes | None) -> bool:
        # A checker's reads detect nothing.
        return self.stepping and super()._detect_corruption(space, key, value)

    def _drop_corrupt(self, corrupt: CorruptRange) -> None:
        for changes in self._unsynced:
            self._drop_from_undo(changes, corrupt)
        super()._drop_corrupt(corrupt)

    def fail_reads(self) -> None:
        """Make the node's next row read fail, which stops the store (S3)."""

        def fails(space: int, key: bytes) -> bytes | None:
            if space != OBJECTS or not self.stepping:
                return MemoryStore.get(self, space, key)
            del self.get
            self._failed, self._open = True, False
            raise StoreFailed("the disk failed to read a row")

        self.get = fails  # type: ignore[method-assign]

    def calm(self) -> None:
        """Cancel all pending faults."""
        self.doomed, self.fsync_fails, self.disk_full = False, "", False
        self.disk_exhausted = self.stepping = False
        self.__dict__.pop("get", None)

    def crash(self) -> None:
        """Simulate a process crash, which loses only the open batch."""
        space = self.disk_full, self.disk_exhausted
        self.calm()
        self.disk_full, self.disk_exhausted = space
        super().crash()
        if self.durability != "fsync":
            self.unclean = True  # the store cannot know that the power stayed on

    def lose_power(self, kept: int) -> int:
        """Lose all unsynced batches except the first `kept`, and return the number lost."""
        self.crash()
        lost = self._unsynced[kept:]
        for changes in reversed(lost):
            self._undo += changes
            super().crash()
        self._unsynced.clear()
        return len(lost)

    @property
    def unsynced(self) -> int:
        """The number of batches that a power failure could lose."""
        return len(self._unsynced)

    def unsynced_rows(self) -> list[bytes]:
        """Return the object and hint records that a power failure could lose."""
        changed = {(space, key): None for batch in self._unsynced for space, key, _ in batch}
        return [
            record
            for space, key in changed
            if space in (OBJECTS, HINTS) and (record := self.peek(space, key))
            if record != self.synced(space, key)
        ]

    def uncommitted_rows(self) -> list[bytes]:
        """Return the object records that the open batch has changed."""
        committed = {key: old for space, key, old in reversed(self._undo) if space == OBJECTS}
        records = [(self.peek(OBJECTS, key), old) for key, old in committed.items()]
        return [record for record, old in records if record and record != old]

    def restore(self, snapshot: Snapshot) -> None:
        self._unsynced.clear()
        super().restore(snapshot)
        # The snapshot may contain records that were already corrupt.
        self.rotten = {
            (space, key): record
            for space in (OBJECTS, HINTS)
            for key, record in self._rows[space].items()
            if not intact(key, record)
        }

    def rot(self, space: int, key: bytes, at: int, bits: int) -> None:
        """Flip bits in one byte of a record, in place and outside any batch."""
        record = bytearray(self._rows[space][key])
        record[at % len(record)] ^= bits
        self._rows[space][key] = self.rotten[space, key] = bytes(record)

    def still_rotten(self) -> bool:
        """Return whether the disk has an undetected corrupt row."""
        if any(self.unreadable(x.loss[0], key) for x in self._corrupt_ranges for key in x.rows):
            return True
        if self.rotten:
            for (space, key), record in list(self.rotten.items()):
                if self._rows[space].get(key) != record:
                    del self.rotten[space, key]
        return bool(self.rotten)

    def unreadable(self, space: int, key: bytes) -> bool:
        """Whether an object or hint row is in an unreadable block."""
        value = self._rows[space].get(key) if space in (OBJECTS, HINTS) else None
        return value is not None and any(
            corrupt.loss[0] == space and corrupt.rows.get(key) is value
            for corrupt in self._corrupt_ranges
        )

    def forget(self, space: int, key: bytes) -> None:
        """Remove a row without a trace."""
        self.forgotten[space, key] = self.peek(space, key)
        self.delete(space, key)
        self._undo.clear()

    @property
    def dirty(self) -> bool:
        """Whether there are uncommitted writes."""
        return bool(self._undo)

    def peek(self, space: int, key: bytes) -> bytes | None:
        """Read a row for a checker, bypassing injected faults."""
        return self._rows[space].get(key)

    def synced(self, space: int, key: bytes) -> bytes | None:
        """Return the value that would remain if the power failed now."""
        for batch in self._unsynced:
            for other, name, before in batch:
                if other == space and name == key:
                    return before
        return self._rows[space].get(key)

    def skeys(self) -> list[bytes]:
        """Return the storage keys of all rows and hints."""
        return list(dict.fromkeys((*self._rows[OBJECTS], *self._rows[HINTS])))

    @property
    def object_bytes(self) -> int:
        """Return the total size of the stored objects."""
        return sum(map(len, self._rows[OBJECTS].values()))

    def held(self, storage_key: bytes, synced: bool = False) -> list[bytes]:
        """Return a key's stored row and hint objects. With `synced`, only durable ones."""
        read = self.synced if synced and self._unsynced else self.peek
        objects = []
        for space in (OBJECTS, HINTS):
            record = read(space, storage_key)
            if record is None or (self.rotten and not intact(storage_key, record)):
                continue
            if self._corrupt_ranges and self.unreadable(space, storage_key):
                continue
            body = record[CHECKSUM_BYTES:]
            objects.append(body if space == OBJECTS else decode_hint(body).obj)
        return objects


class Host:
    """One machine: a persistent disk and a restartable process."""

    __slots__ = (
        "boot",
        "boots",
        "called",
        "capacity",
        "clock_ms",
        "disk",
        "doom",
        "down_ms",
        "drift_ppm",
        "due_ms",
        "froze_ms",
        "frozen_for_ms",
        "highest_wall_ms",
        "is_destroyed",
        "lives",
        "lost_ms",
        "lowest_wall_ms",
        "name",
        "node",
        "paused",
        "queue",
        "release",
        "seen_hash",
        "stamps",
        "timer_ms",
        "wall_jumps",
        "wall_ms",
        "where",
    )

    def __init__(self, name: str, clock_ms: int, wall_ms: int, drift_ppm: int = 0) -> None:
        self.name = name
        self.where = f"on the disk of {name}"
        self.disk = Disk()
        self.node: Node | None = None
        self.clock_ms = clock_ms
        self.wall_ms = wall_ms
        self.wall_jumps = 0
        # Of all values that `set_wall` has replaced.
        self.lowest_wall_ms = self.highest_wall_ms = wall_ms
        # How fast its monotonic clock runs, in parts per million above true.
        self.drift_ppm = drift_ppm
        self.capacity: Capacity | None = None  # None: its steps take no time
        self.lives = 0
        self.boot = 0
        self.queue: list[tuple[str, Frame]] = []
        self.called = False  # it runs once this millisecond's frames have arrived
        self.due_ms = NEVER_MS  # when it needs a turn even if nothing arrives
        self.timer_ms = NEVER_MS  # its current timer; others in the queue are obsolete
        self.paused = False
        self.froze_ms = -1  # when its monotonic clock was frozen, or -1
        self.frozen_for_ms = 0  # the total time that it has lost that way
        self.doom = ""  # where its next writing step crashes
        self.down_ms = 0  # how long it then stays down
        self.lost_ms = -1  # when its disk last lost data
        self.stamps = StampCheck(0)  # replaced when its node starts
        self.boots: dict[str, tuple[int, int]] = {}  # peer -> boot, when heard
        self.seen_hash = 0  # its node's cluster state hash at the world's last check
        self.release = ""  # the earlier release that it runs, if any
        self.is_destroyed = False  # permanently lost and never restarted

    def is_ghost(self, peer: str, boot: int, clock_ms: int, suspicion_ms: int) -> bool:
        """Like the server's check: whether a frame is from an earlier boot than the latest seen."""
        last, heard_ms = self.boots.get(peer, (0, 0))
        if boot != last:
            earlier = boot >> frames.IDENT_BITS < last >> frames.IDENT_BITS
            if earlier and clock_ms - heard_ms < suspicion_ms:
                return True
            if self.node is not None and self.node.cluster.has_later_boot(peer, boot):
                return True
        self.boots[peer] = (boot, clock_ms)
        return False

    def clock(self, now_ms: int) -> int:
        """Return the reading of its monotonic clock."""
        if self.drift_ppm:
            return self.clock_ms + now_ms + now_ms * self.drift_ppm // 1_000_000
        return self.clock_ms + now_ms

    def reboot(self) -> None:
        """Break the continuity of its monotonic clock, unless its node is still running."""
        if self.node is None:
            self.clock_ms += REBOOT_MS

    def when(self, clock_ms: int) -> int:
        """Return the world time at which its monotonic clock first reaches `clock_ms`."""
        at_ms = clock_ms - self.clock_ms
        if self.drift_ppm:
            at_ms -= at_ms * self.drift_ppm // 1_000_000
            while self.clock(at_ms) < clock_ms:
                at_ms += 1
        return at_ms

    def reset_wall(self, wall_ms: int) -> None:
        """Set the wall clock of a host that has not started yet."""
        self.wall_ms = self.lowest_wall_ms = self.highest_wall_ms = wall_ms

    def set_wall(self, wall_ms: int) -> None:
        """Make the wall clock jump."""
        self.lowest_wall_ms = min(self.lowest_wall_ms, self.wall_ms)
        self.highest_wall_ms = max(self.highest_wall_ms, self.wall_ms)
        self.wall_ms = wall_ms
        self.wall_jumps += 1

    def limit(self, message_us: int | None = None, sync_ms: int | None = None) -> None:
        """Set how long a message and a write take. None leaves a value as it is."""
        self.capacity = capacity = self.capacity or Capacity()
        capacity.message_us = capacity.message_us if message_us is None else message_us
        capacity.sync_ms = capacity.sync_ms if sync_ms is None else sync_ms

    def thaw(self, now_ms: int) -> None:
        """Resume the clocks. The monotonic clock continues from where it stopped."""
        if self.froze_ms >= 0:
            self.clock_ms -= now_ms - self.froze_ms
            self.frozen_for_ms += now_ms - self.froze_ms
            self.froze_ms = -1
