"""An index of deleted and expiring rows, so that `collection` need not scan every row.

Each entry (`ExpiryEntry`) is written in the same transaction as its row:

    storage key -> boot | changed_ms | ends_wall_ms | since_wall_ms          4 x i64

`boot` and `changed_ms` give the row's last change on that run's monotonic clock. An earlier boot
means that the row is unchanged since startup. `ends_wall_ms` is when its last value expires, or 0
if all are deleted. `since_wall_ms` is the time of the last write, for display.

A store without such rows pays one check per new value. Memory use per partition grows with the
number of different TTLs, and not with the number of rows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from struct import Struct
from typing import Any, NamedTuple

from dynamo.core.base.spaces import EXPIRY, META
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.base.store import Store
from dynamo.core.base.turn import NEVER_MS
from dynamo.core.cluster import ring
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, intact

INDEX_COMPLETE = b"fading"  # META key, present while the index is complete

_ENTRY = Struct(">4q")


class ExpiryEntry(NamedTuple):
    """An index entry: when a row last changed and when it expires."""

    changed_ms: int
    ends_wall_ms: int
    since_wall_ms: int

    @property
    def rounded_end_ms(self) -> int:
        """`ends_wall_ms`, rounded up by at most an eighth of the TTL."""
        step_ms = 1 << max(0, (self.ends_wall_ms - self.since_wall_ms).bit_length() - 4)
        return -(-self.ends_wall_ms // step_ms) * step_ms


class PartitionIndex:
    """A partition's entry count and lower bounds on its earliest expiry and earliest deletion.

    Removed entries affect the bounds until the next full pass.
    """

    __slots__ = ("_ends", "_next", "ends_wall_ms", "rows", "since_wall_ms")

    def __init__(self) -> None:
        self.rows = 0
        self._ends: Counter[int] = Counter()  # entries by `rounded_end_ms`; 0 for earlier times
        self.ends_wall_ms = self.since_wall_ms = NEVER_MS
        self._next = (NEVER_MS, NEVER_MS)

    def add(self, entry: ExpiryEntry) -> None:
        """Count a new entry."""
        if entry.rounded_end_ms not in self._ends:
            for end_ms in [x for x in self._ends if 0 < x <= entry.since_wall_ms]:
                self._ends[0] += self._ends.pop(end_ms)
        self._ends[entry.rounded_end_ms] += 1
        self.rows += 1
        self.include(entry)

    def remove(self, entry: ExpiryEntry) -> None:
        """Stop counting an entry."""
        end_ms = entry.rounded_end_ms if entry.rounded_end_ms in self._ends else 0
        self._ends[end_ms] -= 1
        if not self._ends[end_ms]:
            del self._ends[end_ms]
        self.rows -= 1

    def dead_rows(self, wall_ms: int) -> int:
        """Count the rows that are deleted or have expired."""
        return sum(count for end_ms, count in self._ends.items() if end_ms <= wall_ms)

    def include(self, entry: ExpiryEntry) -> None:
        """Include an entry in the bounds."""
        ends_ms, since_ms = entry.ends_wall_ms, max(entry.ends_wall_ms, entry.since_wall_ms)
        self.ends_wall_ms = min(self.ends_wall_ms, ends_ms)
        self.since_wall_ms = min(self.since_wall_ms, since_ms)
        self._next = (min(self._next[0], ends_ms), min(self._next[1], since_ms))

    def begin(self) -> None:
        """Start a full pass over the partition's entries."""
        self._next = (NEVER_MS, NEVER_MS)

    def end(self) -> None:
        """Finish a full pass and adopt its bounds."""
        self.ends_wall_ms, self.since_wall_ms = self._next


class ExpiryIndex:
    """The index of a store's deleted and expiring rows."""

    def __init__(self, store: Store, boot: int) -> None:
        self._store = store
        self._boot = boot
        self._began_ms = 0
        self.partitions: dict[int, PartitionIndex] = {}
        self.incomplete: dict[int, None] = {}  # partitions that may lack entries until rescanned
        for storage_key, entry in store.scan(EXPIRY):
            self._count(storage_key, self._read(entry))

    def begin(self, now_ms: int) -> None:
        """Record the start time of this run."""
        self._began_ms = now_ms

    def _read(self, entry: bytes) -> ExpiryEntry:
        boot, *rest = _ENTRY.unpack(entry)
        return ExpiryEntry(*rest) if boot == self._boot else ExpiryEntry(self._began_ms, *rest[1:])

    def _count(self, storage_key: bytes, entry: ExpiryEntry) -> None:
        number = partition_of_storage_key(storage_key)
        if number not in self.partitions:
            self.partitions[number] = PartitionIndex()
        self.partitions[number].add(entry)

    # --- updates on each row change

    def update(self, storage_key: bytes, clock: dvv.Clock, superseded: Any, now_ms: int) -> None:
        """Update the index for a row that now holds `clock`."""
        times = dvv.expiry_times(clock, superseded)
        if times is None:
            if self.partitions:
                self.drop(storage_key)
            return
        known = self.entry(storage_key) if self.partitions else None
        # A client may request any TTL, so cap the times to fit into `_ENTRY`.
        entry = ExpiryEntry(now_ms, *[min(at_ms, NEVER_MS) for at_ms in times])
        self._store.put(EXPIRY, storage_key, _ENTRY.pack(self._boot, *entry))
        if known:
            self.partitions[partition_of_storage_key(storage_key)].remove(known)
        self._count(storage_key, entry)

    def drop(self, storage_key: bytes) -> None:
        """Remove the entry of a row that was purged or has a permanent value again."""
        number = partition_of_storage_key(storage_key)
        partition = self.partitions.get(number)
        if partition is None or (entry := self.entry(storage_key)) is None:
            return
        self._store.delete(EXPIRY, storage_key)
        partition.remove(entry)
        if not partition.rows:
            del self.partitions[number]

    def drop_partition(self, partition: int) -> None:
        """Remove a partition's entries."""
        if self.partitions.pop(partition, None) is not None:
            self._store.delete_range(EXPIRY, *ring.partition_range(partition))

    def clear(self) -> None:
        """Remove all entries."""
        self._store.delete_range(EXPIRY, b"", None)
        self.partitions.clear()

    # --- rebuilding entries lost to corruption

    def lose(self, partition_ids: Iterable[int]) -> None:
        """Recount partitions that lost entries and mark them for rebuilding."""
        for partition in partition_ids:
            self.partitions.pop(partition, None)
            for storage_key, entry in self._store.scan(EXPIRY, *ring.partition_range(partition)):
                self._count(storage_key, self._read(entry))
            self.incomplete[partition] = None
        self._store.delete(META, INDEX_COMPLETE)

    def rebuild(self, rows: Iterable[tuple[bytes, bytes]], superseded: Any, now_ms: int) -> None:
        """Write any missing entries for these rows."""
        for storage_key, record in rows:
            if self._store.get(EXPIRY, storage_key) is None and intact(storage_key, record):
                self.update(storage_key, dvv.decode(record[CHECKSUM_BYTES:]), superseded, now_ms)

    def finish(self, unread: Collection[int]) -> None:
        """Finish rebuilding, except for partitions that have not been read yet."""
        if self.incomplete:
            self.incomplete = {
                partition: None for partition in self.incomplete if partition in unread
            }
            if not self.incomplete:
                self._store.put(META, INDEX_COMPLETE, b"")

    # --- queries

    def entry(self, storage_key: bytes) -> ExpiryEntry | None:
        """A row's entry, or None if it is neither deleted nor expiring."""
        entry = self._store.get(EXPIRY, storage_key)
        return None if entry is None else self._read(entry)

    def page(self, start: bytes, end: bytes, limit: int) -> list[tuple[bytes, ExpiryEntry]]:
        """Up to `limit` entries in storage key order."""
        entries = self._store.scan(EXPIRY, start, end, limit)
        return [(storage_key, self._read(entry)) for storage_key, entry in entries]

    def rows(self) -> int:
        return sum(partition.rows for partition in self.partitions.values())

    def check(self) -> None:
        """Verify the entry counts. Reads every entry."""
        rows: dict[int, int] = {}
        for storage_key, _ in self._store.scan(EXPIRY):
            number = partition_of_storage_key(storage_key)
            rows[number] = rows.get(number, 0) + 1
        assert rows == {number: partition.rows for number, partition in self.partitions.items()}, (
            "M2: lines"
        )
