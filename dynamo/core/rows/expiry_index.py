"""An index of deleted and expiring rows in time order, so that a job reads only those that are due.

Each entry is written in the same transaction as its row:

    partition u16 | kind u8 | wall time u64 | rest of the storage key  ->  boot | changed_ms

    kind            the entry is for                           its time is that of
    DELETED         a row of tombstones                        the last delete
    EXPIRING        a row whose other values all expire        the last expiry
    EXPIRING_HINT   a hint with a value that expires           the first expiry
    SIBLING         a value that does not expire with its row  the first expiry

The purge reads the first two kinds, and `release` the last three. A stale entry of the last two is
removed when it is due. In a last-write-wins bucket, only the last write decides the first two.

An entry's key follows from its row, so a write replaces the entry without looking it up. `boot` and
`changed_ms` give the row's last change on that run's monotonic clock. An earlier boot means that
the row is unchanged since startup.

The entries of one partition and kind form a `Queue`. Only a few numbers per queue are in memory,
and they are read in the background after startup.

Invariant
  Y7  The index only selects rows to examine. A row is purged or released because of its own
      contents, and no read uses the index. A wrong entry can therefore only delay that work, until
      `expiry_rebuild` corrects it.
"""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct
from typing import Any, NamedTuple

from dynamo.core.base.spaces import DUE, HINTS, OBJECTS
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.base.store import Store
from dynamo.core.base.turn import NEVER_MS
from dynamo.core.cluster.buckets import is_last_write_wins
from dynamo.core.cluster.items import Properties
from dynamo.core.values import dvv
from dynamo.core.values.last_write_wins import without_losers
from dynamo.core.values.records import CHECKSUM_BYTES, digest, intact

DELETED, EXPIRING, EXPIRING_HINT, SIBLING = range(4)
PURGED_KINDS = (DELETED, EXPIRING)
SEEK_COST_ROWS = 16  # the cost of finding a queue's next entry, in rows
VERIFIED_MAX = 1 << 16  # entries whose hashes are kept during checks, at about 100 bytes each

_PREFIX_BYTES = 3  # the partition and the kind
_POSITION = Struct(">2sBQ")
_ENTRY = Struct(">2q")


class ExpiryEntry(NamedTuple):
    """An index entry, and when its row last changed."""

    key: bytes
    changed_ms: int

    @property
    def storage_key(self) -> bytes:
        return self.key[:2] + self.key[_POSITION.size :]


def row_of_entry(key: bytes, stored: bytes) -> tuple[int, bytes]:
    """The space and storage key of the row or hint that an entry refers to."""
    space = HINTS if key[_PREFIX_BYTES - 1] == EXPIRING_HINT else OBJECTS
    return space, ExpiryEntry(key, 0).storage_key


def _entry_key(storage_key: bytes, kind: int, at_ms: int) -> bytes:
    # A client may request any TTL, so cap the time.
    at_ms = at_ms if 0 <= at_ms < NEVER_MS else NEVER_MS - 1 if at_ms > 0 else 0
    return _POSITION.pack(storage_key, kind, at_ms) + storage_key[2:]


def _row_key(storage_key: bytes, clock: dvv.Clock, superseded: Any) -> bytes:
    """The key of a row's entry, or b"" for none. `superseded` affects only whether it has one."""
    times = dvv.expiry_times(clock, superseded)
    if times is None:
        return b""
    if times[0]:
        return _entry_key(storage_key, EXPIRING, times[0])
    return _entry_key(storage_key, DELETED, times[1])


def _sole_expiry(clock: dvv.Clock) -> int:
    """The expiry of a row's only value, which is 0 for none, or -1 for any other kind of row."""
    if len(clock) != 1 or len(values := clock[0][dvv.VALUES]) != 1:
        return -1
    _, flags, _, expires_ms, _ = values[0]
    return -1 if flags & dvv.TOMBSTONE else expires_ms


def _possible_row_key(storage_key: bytes, clock: dvv.Clock) -> bytes:
    """The key that a row's entry has if it has one, whichever puts were known to be superseded."""
    return _row_key(storage_key, clock, dvv.ids_of(clock))


def entry_of_row(storage_key: bytes, record: bytes) -> tuple[int, bytes]:
    """The space and key of the entry that a stored row may have."""
    clock = dvv.decode(record[CHECKSUM_BYTES:]) if intact(storage_key, record) else []
    return DUE, _possible_row_key(storage_key, clock)


def _hint_key(storage_key: bytes, obj: bytes) -> bytes:
    first_ms = dvv.first_expiry(dvv.decode(obj))
    return _entry_key(storage_key, EXPIRING_HINT, first_ms) if first_ms else b""


def _possible_sibling_key(storage_key: bytes, clock: dvv.Clock) -> bytes:
    """The key that a row's `SIBLING` entry has if it has one, whatever the bucket's properties."""
    if not (first_ms := dvv.first_expiry(clock)) or len(dvv.values_of(clock)) < 2:
        return b""
    return _entry_key(storage_key, SIBLING, first_ms)


def _time_of(key: bytes) -> int:
    return int.from_bytes(key[_PREFIX_BYTES : _POSITION.size], "big")


class Queue:
    """The entries of one partition and kind. `due` is the number of those below `counted`."""

    __slots__ = ("counted", "due", "first", "kind", "next_ms", "partition", "prefix")

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self.partition = partition_of_storage_key(prefix)
        self.kind = prefix[2]
        self.due = 0
        self.counted = prefix
        self.next_ms = 0  # a lower bound on the times from `counted` on
        # A lower bound on the keys. Reads start here, because RocksDB would otherwise step over
        # every entry that has been deleted since its last compaction.
        self.first = prefix

    def mark_empty(self) -> None:
        self.due, self.next_ms = 0, NEVER_MS
        self.counted, self.first = self.end(0), self.end(NEVER_MS)

    def end(self, wall_ms: int) -> bytes:
        """The upper bound of the entries that are due at this time. Deleted rows always are."""
        at_ms = NEVER_MS if self.kind == DELETED else min(max(0, wall_ms + 1), NEVER_MS)
        return self.prefix + at_ms.to_bytes(8, "big")

    @property
    def earliest_ms(self) -> int:
        """A lower bound on the times of all entries, or NEVER_MS if there are none."""
        return max(_time_of(self.first), 0 if self.due else self.next_ms)

    def has_due(self, wall_ms: int) -> bool:
        """Whether any entry may be due at this time."""
        return self.earliest_ms < (NEVER_MS if self.kind == DELETED else wall_ms + 1)


class ExpiryIndex:
    """The index of a store's deleted and expiring rows, and of its expiring hints."""

    def __init__(self, store: Store, boot: int) -> None:
        self._store = store
        self._boot = boot
        self._began_ms = 0
        self.queues: dict[bytes, Queue] = {}  # by prefix
        self.is_empty = not store.keys(DUE, b"", b"\xff" * _PREFIX_BYTES, 1)
        # Where the search for stored queues continues, or None once all are in `queues`.
        self._search_at: bytes | None = None if self.is_empty else b""
        self._uncounted: list[Queue] = []  # the rest of the current counting pass
        self.is_loaded = self.is_empty  # whether a counting pass has ended since startup
        self.last_write_wins: dict[str, Properties] = {}  # the buckets that are indexed as such
        self.added = 0  # entries since startup
        # Partition -> where `expiry_rebuild` continues to add missing entries, or to drop others.
        self.rows_to_check: dict[int, bytes] = {}
        self.entries_to_check: dict[int, bytes] = {}
        self.incomplete: dict[int, None] = {}  # partitions that are known to need the former
        # Partition -> hashes of the entries whose rows the current check has read. A write removes
        # its row's entry, so those that still exist are correct.
        self._verified: dict[int, set[bytes]] = {}
        self._verified_count = 0

    def begin(self, now_ms: int) -> None:
        """Record the start time of this run."""
        self._began_ms = now_ms

    def deciding(self, storage_key: bytes, clock: dvv.Clock) -> dvv.Clock:
        """Return the values of a row that decide when it can be purged."""
        buckets = self.last_write_wins
        if not buckets or len(dvv.values_of(clock)) < 2:
            return clock
        is_in_bucket = is_last_write_wins(buckets, full_key_of(storage_key))
        return without_losers(clock) if is_in_bucket else clock

    def _key(self, storage_key: bytes, clock: dvv.Clock, superseded: Any) -> bytes:
        return _row_key(storage_key, self.deciding(storage_key, clock), superseded)

    def _possible_key(self, storage_key: bytes, clock: dvv.Clock) -> bytes:
        return _possible_row_key(storage_key, self.deciding(storage_key, clock))

    def _sibling_key(self, storage_key: bytes, clock: dvv.Clock) -> bytes:
        """The key of the entry for a value that does not expire with its row, or b""."""
        if not (key := _possible_sibling_key(storage_key, clock)):
            return b""
        times = dvv.expiry_times(self.deciding(storage_key, clock))
        return b"" if times and times[0] == dvv.first_expiry(clock) else key

    # --- updates on each change of a row or hint

    def update(
        self, storage_key: bytes, old: dvv.Clock, new: dvv.Clock, superseded: Any, now_ms: int
    ) -> None:
        """Update the index for a row that changes from `old` to `new`. Either may be empty."""
        old_ms, new_ms = _sole_expiry(old) if old else 0, _sole_expiry(new)
        if old_ms >= 0 and new_ms >= 0:  # nearly every put; the general case is twice as slow
            if old_ms:
                self.remove(_entry_key(storage_key, EXPIRING, old_ms))
            if new_ms:
                self._add(_entry_key(storage_key, EXPIRING, new_ms), now_ms)
            return
        may_have_entries = bool(old) and not self.is_empty
        if may_have_entries and (key := self._possible_key(storage_key, old)):
            self.remove(key)
        if key := self._key(storage_key, new, superseded):
            self._add(key, now_ms)
        if may_have_entries and (key := _possible_sibling_key(storage_key, old)):
            self.remove(key)
        if key := self._sibling_key(storage_key, new):
            self._add_once(key, now_ms)

    def counted_entries(self, storage_key: bytes, record: bytes) -> list[bytes]:
        """The entries that `update` reads before it removes them, when it replaces this record."""
        if not intact(storage_key, record):
            return []
        clock = dvv.decode(record[CHECKSUM_BYTES:])
        keys = self._possible_key(storage_key, clock), _possible_sibling_key(storage_key, clock)
        queues = self.queues
        return [x for x in keys if (queue := queues.get(x[:_PREFIX_BYTES])) and x < queue.counted]

    def update_hint(self, storage_key: bytes, old: bytes, new: bytes) -> None:
        """Update the index for a hint whose object changes. Either may be empty."""
        if old and not self.is_empty and (key := _hint_key(storage_key, old)):
            self.remove(key)
        if new and (key := _hint_key(storage_key, new)):
            self._add_once(key, 0)

    def _add_once(self, key: bytes, now_ms: int) -> bool:
        """Write an entry unless it exists, and return whether it was missing."""
        is_missing = self._store.get(DUE, key) is None
        if is_missing:
            self._add(key, now_ms)
        return is_missing

    def _add(self, key: bytes, now_ms: int) -> None:
        self._store.put(DUE, key, _ENTRY.pack(self._boot, now_ms))
        prefix = key[:_PREFIX_BYTES]
        queue = self.queues.get(prefix)
        if queue is None:
            queue = self.queues[prefix] = Queue(prefix)
            if self._search_at is None:
                queue.mark_empty()
        if key < queue.counted:
            queue.due += 1
        elif (at_ms := _POSITION.unpack_from(key)[2]) < queue.next_ms:
            queue.next_ms = at_ms
        if key < queue.first:
            queue.first = key
        self.is_empty = False
        self.added += 1

    def remove(self, key: bytes) -> None:
        """Remove an entry, if it exists."""
        queue = self.queues.get(key[:_PREFIX_BYTES])
        if queue is not None and key < queue.counted:
            if self._store.get(DUE, key) is None:
                return
            queue.due = max(0, queue.due - 1)
        self._store.delete(DUE, key)

    def drop_partition(self, partition: int) -> None:
        """Remove the entries of a partition's rows."""
        if not self.is_empty:
            self._store.delete_range(DUE, *row_entry_range(partition))
        for queue in self.row_queues(partition):
            queue.mark_empty()

    def clear(self) -> None:
        """Remove all entries."""
        self._store.delete_range(DUE, b"", None)
        for queue in self.queues.values():
            queue.mark_empty()

    # --- corrections (see `expiry_rebuild`)

    def schedule_check(self, partition: int) -> None:
        """Have a partition's entries compared with its rows."""
        self.rows_to_check[partition] = b""
        self.forget_verified(partition)  # a row may be gone without its entry

    def lose(self, partition_ids: Iterable[int]) -> None:
        """Have these partitions indexed again, also after a restart."""
        for partition in partition_ids:
            self.incomplete[partition] = None
            self.schedule_check(partition)

    def add_if_missing(
        self, storage_key: bytes, clock: dvv.Clock, superseded: Any, now_ms: int
    ) -> bool:
        """Write the entries that a row lacks, and return whether there were any."""
        keys = self._key(storage_key, clock, superseded), self._sibling_key(storage_key, clock)
        if keys[0] and self._verified_count < VERIFIED_MAX and not self.is_verified(keys[0]):
            partition = partition_of_storage_key(storage_key)
            self._verified.setdefault(partition, set()).add(digest(keys[0]))
            self._verified_count += 1
        return sum(self._add_once(key, now_ms) for key in keys if key) > 0

    def is_verified(self, key: bytes) -> bool:
        """Whether `add_if_missing` has seen this entry's row, which need not be read again."""
        return digest(key) in self._verified.get(partition_of_storage_key(key), ())

    def forget_verified(self, partition: int) -> None:
        self._verified_count -= len(self._verified.pop(partition, ()))

    def remove_if_stale(self, entry: ExpiryEntry, clock: dvv.Clock, superseded: Any) -> bool:
        """Remove an entry unless it is that of the row `clock`, and return whether it did."""
        is_stale = entry.key != self._key(entry.storage_key, clock, superseded)
        if is_stale:
            self.remove(entry.key)
        return is_stale

    def recount(self, partition: int) -> None:
        """Count a partition's entries again."""
        for queue in self.row_queues(partition):
            queue.due = queue.next_ms = 0
            queue.counted = queue.first = queue.prefix

    # --- counting

    def count_due(self, wall_ms: int, rows_max: int) -> bool:
        """Count about `rows_max` more of the entries that have become due. Return True if done."""
        while self._search_at is not None:
            if (rows_max := rows_max - SEEK_COST_ROWS) < 0:
                return False
            self._find_next_queue(self._search_at)
        if not self._uncounted:
            self._uncounted = [
                queue
                for queue in self.queues.values()
                if queue.next_ms < NEVER_MS and (queue.kind == DELETED or queue.next_ms <= wall_ms)
            ]
        while self._uncounted:
            if (rows_max := rows_max - SEEK_COST_ROWS) <= 0:
                return False
            rows_max -= self._count(self._uncounted[-1], wall_ms, rows_max)
        self.is_loaded = True
        self.is_empty = all(queue.earliest_ms == NEVER_MS for queue in self.queues.values())
        return True

    def _find_next_queue(self, start: bytes) -> None:
        self._search_at = None
        for key in self._store.keys(DUE, start, b"\xff" * _PREFIX_BYTES, 1):
            prefix = key[:_PREFIX_BYTES]
            queue = self.queues[prefix] = Queue(prefix)
            queue.first, queue.next_ms = key, _time_of(key)
            self._search_at = queue.end(NEVER_MS)

    def _count(self, queue: Queue, wall_ms: int, rows_max: int) -> int:
        start, end = max(queue.counted, queue.first), queue.end(wall_ms)
        keys = self._store.keys(DUE, start, end, rows_max)
        if not queue.due:
            queue.first = keys[0] if keys else max(start, end)
        queue.due += len(keys)
        if len(keys) == rows_max:
            queue.counted = keys[-1] + b"\0"
        else:
            queue.counted = max(queue.counted, end)
            later = self._store.keys(DUE, max(start, end), queue.end(NEVER_MS), 1)
            queue.next_ms = _time_of(later[0]) if later else NEVER_MS
            self._uncounted.pop()
        return len(keys)

    # --- queries

    def row_queues(self, partition: int) -> list[Queue]:
        """The queues of a partition's deleted and expiring rows."""
        prefixes = [partition.to_bytes(2, "big") + bytes([kind]) for kind in PURGED_KINDS]
        return [self.queues[prefix] for prefix in prefixes if prefix in self.queues]

    def entry(self, storage_key: bytes, clock: dvv.Clock) -> ExpiryEntry | None:
        """The entry of the row `clock`, or None."""
        key = self._possible_key(storage_key, clock)
        stored = self._store.get(DUE, key) if key else None
        return None if stored is None else self._read(key, stored)

    def _read(self, key: bytes, stored: bytes) -> ExpiryEntry:
        boot, changed_ms = _ENTRY.unpack(stored)
        return ExpiryEntry(key, changed_ms if boot == self._boot else self._began_ms)

    def page(self, start: bytes, end: bytes, limit: int) -> list[ExpiryEntry]:
        """Up to `limit` entries with start <= key < end."""
        return [self._read(*row) for row in self._store.scan(DUE, start, end, limit)]

    def due_page(self, queue: Queue, start: bytes, wall_ms: int, limit: int) -> list[ExpiryEntry]:
        """Up to `limit` of a queue's entries from `start` on that are due at `wall_ms`."""
        end = queue.end(wall_ms)
        entries = self.page(max(start, queue.first), end, limit)
        if start <= queue.first:
            queue.first = entries[0].key if entries else max(queue.first, end)
            if queue.first >= queue.counted:
                queue.due = 0
        return entries

    def check(self) -> None:
        """Verify the partitions that `expiry_rebuild` is not correcting. Reads every row."""
        required: list[bytes] = []
        allowed = set()
        for storage_key, record in self._store.scan(OBJECTS):
            assert intact(storage_key, record), "Y7: a corrupt row has no known entry"
            clock = dvv.decode(record[CHECKSUM_BYTES:])
            required += [self._key(storage_key, clock, ()), self._sibling_key(storage_key, clock)]
            allowed.add(self._possible_key(storage_key, clock))
        for key in filter(None, required):
            if partition_of_storage_key(key) not in self.rows_to_check:
                assert self._store.get(DUE, key) is not None, "Y7: a row lacks its entry"
        for queue in self.queues.values():
            if queue.kind not in PURGED_KINDS or self.is_checking(queue.partition):
                continue
            keys = [key for key, _ in self._store.scan(DUE, queue.prefix, queue.end(NEVER_MS))]
            assert allowed.issuperset(keys), "Y7: an entry lacks its row"
            assert queue.due == sum(key < queue.counted for key in keys), "Y7: the count"
            assert not keys or queue.earliest_ms <= _time_of(keys[0]), "Y7: the earliest time"

    def is_checking(self, partition: int) -> bool:
        return partition in self.rows_to_check or partition in self.entries_to_check


def row_entry_range(partition: int) -> tuple[bytes, bytes]:
    """The key range of a partition's entries of the `PURGED_KINDS`."""
    start = partition.to_bytes(2, "big")
    return start, start + bytes([EXPIRING_HINT])
