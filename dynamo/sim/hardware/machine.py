"""A simulated machine: a persistent disk, a restartable process, and its own clocks.

A process can crash at three points in a step (N1 defines the required result):

    before the commit    the batch is lost, as is the outbox except for messages sent early
    after the commit     the rows are stored, but no further message is sent
    while sending        the rows are stored, and some messages are sent

The disk survives a crash. These disk faults can be injected:

    full         free space is below the reserve, and `free_ok` is false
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

from collections.abc import Callable

from dynamo.core.base import frames
from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.node import Node
from dynamo.core.values.records import CHECK_BYTES, decode_hint, intact
from dynamo.sim.hardware.network import Frame
from dynamo.storage.contract import StoreFailed
from dynamo.storage.memory import Damage, MemoryStore

NEVER_MS = 1 << 60

# Where a step may die.
BEFORE_COMMIT, AFTER_COMMIT, WHILE_SENDING = "before commit", "after commit", "while sending"

Snapshot = list[dict[bytes, bytes]]
Change = tuple[int, bytes, bytes | None]  # space, key, what was there before


class PowerCut(Exception):
    """The process dies here; what was not committed is gone."""


class Disk(MemoryStore):
    """A durable disk. `doomed`: the next commit that writes something never happens."""

    def __init__(self, durability: str = "fsync", interval_ms: int = 0) -> None:
        super().__init__()
        self.durability = durability
        self.doomed = False
        self.fsync_fails = ""  # what becomes of the next batch: "kept" or "lost"
        self.wrote = False  # the last commit had something to write
        # Hears of each batch that a step leaves, and whether it was committed.
        self.watch: Callable[[list[Change], bool], None] | None = None
        self.now_ms = 0  # set by the world before each step
        self.stepping = False  # a step is on: whoever reads is the node
        self.rotten: dict[tuple[int, bytes], bytes] = {}  # records with a flipped byte, as they lie
        # Where a compaction comes upon all that is damaged: in the next "write" or "commit".
        self.compacts = ""
        self._interval_ms = interval_ms
        self._synced_ms = 0
        self._unsynced: list[list[Change]] = []  # batches that no sync has covered

    def write(self) -> bool:
        if self.compacts == "write":
            self._compact()
        return self.durability == "fsync" and bool(self._undo)

    def commit(self, sync: bool = False) -> None:
        self.wrote = bool(self._undo)
        if not self.wrote:
            if self._unsynced:
                self._sync_if_due(sync)
            super().commit(sync)
            return
        if self.doomed:
            self.outrun = True
            self._tell(self._undo, False)
            raise PowerCut
        if self.fsync_fails:
            self._fail_to_sync()
        # What the node concludes from these is on the disk.
        self.unclean = self.outrun = self.undeleted = False
        changes = self._undo[:]
        if self.durability == "interval":
            self._unsynced.append(changes)
            self._sync_if_due(sync)
        super().commit(sync)
        self._tell(changes, True)
        if self.compacts:
            self._compact()

    def _compact(self) -> None:
        self.compacts = ""
        self.compact()

    def _tell(self, changes: list[Change], kept: bool) -> None:
        if self.watch is not None:
            self.watch(changes, kept)

    def _sync_if_due(self, sync: bool) -> None:
        if self._unsynced and (sync or self.now_ms - self._synced_ms >= self._interval_ms):
            self._synced_ms = self.now_ms
            self._unsynced.clear()

    def _fail_to_sync(self) -> None:
        self.outrun = True
        changes, kept = self._undo[:], self.fsync_fails == "kept"
        self.fsync_fails = ""
        if kept:
            self._undo.clear()
            self._used = True
        self._tell(changes, kept)
        raise StoreFailed("the disk failed to sync")

    # --- what goes wrong ------------------------------------------------------------------------

    def _meets(self, space: int, key: bytes, value: bytes | None) -> bool:
        return self.stepping and super()._meets(space, key, value)  # else somebody only watches

    def _mend(self, damage: Damage) -> None:
        for changes in self._unsynced:
            self._forget_old(changes, damage)
        super()._mend(damage)

    def fail_reads(self) -> None:
        """Let the node's next read of a row fail, with which the store is over (S3)."""

        def fails(space: int, key: bytes) -> bytes | None:
            if space != OBJECTS or not self.stepping:
                return MemoryStore.get(self, space, key)
            del self.get
            self._failed, self._open = True, False
            raise StoreFailed("the disk failed to read a row")

        self.get = fails  # type: ignore[method-assign]

    def calm(self) -> None:
        """Nothing is about to go wrong any more."""
        self.doomed, self.fsync_fails, self.disk_full = False, "", False
        self.stepping = False
        self.__dict__.pop("get", None)

    def crash(self) -> None:
        """The process died, and took nothing with it but the open batch."""
        full = self.disk_full
        self.calm()
        self.disk_full = full
        super().crash()
        if self.durability != "fsync":
            self.unclean = True  # the store cannot know that the power stayed on

    def lose_power(self, kept: int) -> int:
        """What no sync has covered is gone, but for the first `kept` batches; how many went."""
        self.crash()
        lost = self._unsynced[kept:]
        for changes in reversed(lost):
            self._undo += changes
            super().crash()
        self._unsynced.clear()
        return len(lost)

    @property
    def unsynced(self) -> int:
        """How many batches a power cut would put at risk."""
        return len(self._unsynced)

    def restore(self, snapshot: Snapshot) -> None:
        self._unsynced.clear()
        super().restore(snapshot)
        # The copy may have been taken of a record that was damaged by then.
        self.rotten = {
            (space, key): record
            for space in (OBJECTS, HINTS)
            for key, record in self._rows[space].items()
            if not intact(key, record)
        }

    def rot(self, space: int, key: bytes, at: int, bits: int) -> None:
        """Flip bits of one byte of a record, in place: no batch, no note of it."""
        record = bytearray(self._rows[space][key])
        record[at % len(record)] ^= bits
        self._rows[space][key] = self.rotten[space, key] = bytes(record)

    def still_rotten(self) -> bool:
        """Return whether the disk has an undetected corrupt row."""
        if any(self.unreadable(x.loss[0], key) for x in self._damaged for key in x.rows):
            return True
        if self.rotten:
            for (space, key), record in list(self.rotten.items()):
                if self._rows[space].get(key) != record:
                    del self.rotten[space, key]
        return bool(self.rotten)

    def unreadable(self, space: int, key: bytes) -> bool:
        """Whether a row of a key or hint lies in a block that cannot be read."""
        value = self._rows[space].get(key) if space in (OBJECTS, HINTS) else None
        return value is not None and any(
            damage.loss[0] == space and damage.rows.get(key) is value for damage in self._damaged
        )

    def forget(self, space: int, key: bytes) -> None:
        """A row is gone as if it had never been there."""
        self.delete(space, key)
        self._undo.clear()

    @property
    def dirty(self) -> bool:
        """Whether something waits for a commit."""
        return bool(self._undo)

    def peek(self, space: int, key: bytes) -> bytes | None:
        """Read a row for a checker, bypassing injected faults."""
        return self._rows[space].get(key)

    def synced(self, space: int, key: bytes) -> bytes | None:
        """What would lie there if the power went now."""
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
        """What a copy of all that it holds has to bring."""
        return sum(map(len, self._rows[OBJECTS].values()))

    def held(self, skey: bytes, synced: bool = False) -> list[bytes]:
        """Return a key's stored row and hint objects. With `synced`, only durable ones."""
        read = self.synced if synced and self._unsynced else self.peek
        found = []
        for space in (OBJECTS, HINTS):
            record = read(space, skey)
            if record is None or (self.rotten and not intact(skey, record)):
                continue
            if self._damaged and self.unreadable(space, skey):
                continue
            body = record[CHECK_BYTES:]
            found.append(body if space == OBJECTS else decode_hint(body).obj)
        return found


class Host:
    """One machine: a disk that stays, and a process that comes and goes."""

    __slots__ = (
        "ages",
        "boot",
        "boots",
        "called",
        "clock_ms",
        "disk",
        "doom",
        "down_ms",
        "drift_ppm",
        "due_ms",
        "forsaken",
        "froze_ms",
        "lives",
        "lost_ms",
        "name",
        "node",
        "paused",
        "queue",
        "seen_hash",
        "timer_ms",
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
        self.drift_ppm = drift_ppm  # how much too fast its monotonic clock is, in millionths
        self.lives = 0
        self.boot = 0
        self.queue: list[tuple[str, Frame]] = []
        self.called = False  # it has its turn when everything of this moment has arrived
        self.due_ms = NEVER_MS  # when it wants a turn, whatever arrives
        self.timer_ms = NEVER_MS  # when it is looked at next; others in the heap are void
        self.paused = False
        self.froze_ms = -1  # since when its monotonic clock stands still, -1 if it does not
        self.doom = ""  # where its next writing step dies
        self.down_ms = 0  # how long it then stays down
        self.lost_ms = -1  # when its disk last lost something
        self.ages = frames.Ages()
        self.boots: dict[str, tuple[int, int]] = {}  # peer -> boot, when heard
        self.seen_hash = 0  # of what its node knew of the ring when the world last looked
        self.forsaken = False  # lost for good: nobody starts it again

    def is_ghost(self, peer: str, boot: int, clock_ms: int, suspicion_ms: int) -> bool:
        """As the server does: a frame of a process of a peer before the one that was heard last."""
        last, heard_ms = self.boots.get(peer, (0, 0))
        if boot != last:
            earlier = boot >> frames.LIFE_BITS < last >> frames.LIFE_BITS
            if earlier and clock_ms - heard_ms < suspicion_ms:
                return True
            if self.node is not None and self.node.cluster.outlived(peer, boot):
                return True
        self.boots[peer] = (boot, clock_ms)
        return False

    def clock(self, now_ms: int) -> int:
        """What its monotonic clock shows."""
        if self.drift_ppm:
            return self.clock_ms + now_ms + now_ms * self.drift_ppm // 1_000_000
        return self.clock_ms + now_ms

    def when(self, clock_ms: int) -> int:
        """When its monotonic clock will show that, or more, for the first time."""
        at_ms = clock_ms - self.clock_ms
        if self.drift_ppm:
            at_ms -= at_ms * self.drift_ppm // 1_000_000
            while self.clock(at_ms) < clock_ms:
                at_ms += 1
        return at_ms

    def thaw(self, now_ms: int) -> None:
        """Resume the clocks. The monotonic clock continues from where it stopped."""
        if self.froze_ms >= 0:
            self.clock_ms -= now_ms - self.froze_ms
            self.froze_ms = -1
