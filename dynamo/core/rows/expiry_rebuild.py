"""Builds, verifies and counts the expiry index in the background.

The index is known to be complete only if the previous run maintained it, and the store has not been
restored, repaired or converted since. Each run therefore records its boot number, and the
partitions that are still incomplete. So are those of a bucket that changes its conflict mode.

An incomplete partition is checked in two passes. The first adds the entries that rows lack. The
second removes the entries that lack a row, and reads only the rows of entries that the first has
not verified. In the meantime, some rows may wait for their purge (Y7). The scrub makes the first
pass over every partition, with the rows that it reads anyway (`verify`).
"""

from __future__ import annotations

from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.read_ahead import ReadAhead
from dynamo.core.base.spaces import DUE, META, OBJECTS
from dynamo.core.base.store import Row
from dynamo.core.base.throttle import RepairThrottle
from dynamo.core.cluster import ring
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.items import NEWEST, NO_PROPERTIES, Properties
from dynamo.core.rows import old_formats
from dynamo.core.rows.expiry_index import SEEK_COST_ROWS, row_entry_range, row_of_entry
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, intact

STATE = b"expiry index"  # in META: the boot u64, and a bit for each incomplete partition
LAST_WRITE_WINS = b"expiry index buckets"  # in META: `ExpiryIndex.last_write_wins`, as names

# The size of a slice, and the pause after it. The pause is longer while there are client requests.
SLICE_ROWS, SLICE_BYTES = 256, 1 << 20
SLICE_MS, BUSY_SLICE_MS = 5, 40
COUNT_ROWS = 2_048  # entries counted per step
SLOW_COUNT_ROWS = 256  # the same on a slow disk with requests


class ExpiryRebuilder:
    """Keeps a store's expiry index complete, and its counts current."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._store = context.store
        self._turn = context.turn
        self.stats = context.stats
        self.events = context.events
        self._throttle = context.component(RepairThrottle)
        self._replica = context.component(Replica)
        self._read_ahead = context.component(ReadAhead)
        self._index = self._replica.expiry_index
        self._slice_ms = self._count_ms = 0  # when each is next due
        self._size = 0  # the bytes read in this slice
        self._cluster = context.component(ClusterState)
        self._properties: dict[str, Properties] | None = None  # when they were last compared
        self._use_buckets((self._store.get(META, LAST_WRITE_WINS) or b"").decode().split())
        self._index.lose(self._incomplete_partitions())
        self._save()

    def _incomplete_partitions(self) -> list[int]:
        store, partitions = self._store, range(self._config.partitions)
        state = store.get(META, STATE) or b""
        is_maintained = state[:8] == (self._replica.identity.boot - 1).to_bytes(8, "big")
        if is_maintained and not (store.unclean or store.undeleted):
            mask = int.from_bytes(state[8:], "big")
            return [partition for partition in partitions if mask >> partition & 1]
        has_rows = any(store.keys(x, b"", b"\xff" * 3, 1) for x in (OBJECTS, DUE))
        return list(partitions) if has_rows or old_formats.has_expiry_index(store) else []

    def _use_buckets(self, names: list[str]) -> None:
        self._index.last_write_wins = dict.fromkeys(names, NO_PROPERTIES._replace(conflicts=NEWEST))

    def _follow_buckets(self) -> None:
        """Index the rows again if a bucket has changed to or from last write wins."""
        self._properties = dict(self._cluster.properties)
        names = sorted(name for name, x in self._properties.items() if x.conflicts == NEWEST)
        if changed := self._index.last_write_wins.keys() ^ names:
            self._use_buckets(names)
            self._store.put(META, LAST_WRITE_WINS, " ".join(names).encode())
            partitions = range(self._config.partitions)
            self._index.lose(x for x in partitions if self._may_have_rows(x, changed))
            self._save()

    def _may_have_rows(self, partition: int, buckets: set[str]) -> bool:
        if (summary := self._replica.trees.buckets(partition)) is None:
            return True
        return any(summary.rows(ring.full_key(bytes.fromhex(x), b"")) != 0 for x in buckets)

    def _state(self) -> tuple[int, int]:
        return self._replica.identity.boot, len(self._index.incomplete)

    def _save(self) -> None:
        self._saved = self._state()
        mask = bytearray((self._config.partitions + 7) // 8 if self._index.incomplete else 0)
        for partition in self._index.incomplete:
            mask[-1 - (partition >> 3)] |= 1 << (partition & 7)
        self._store.put(META, STATE, self._saved[0].to_bytes(8, "big") + mask)

    def save_if_changed(self) -> None:
        """Persist a new boot number, or partitions that have become incomplete."""
        if self._saved != self._state():
            self._save()

    def run(self, now_ms: int) -> None:
        """Check the next slice and count the entries that have become due, if it is time."""
        if self._properties != self._cluster.properties:
            self._follow_buckets()
        index = self._index
        pause_ms = BUSY_SLICE_MS if self._throttle.is_busy(now_ms) else SLICE_MS
        if (index.rows_to_check or index.entries_to_check) and now_ms >= self._slice_ms:
            left, self._size = SLICE_ROWS, 0
            while (index.rows_to_check or index.entries_to_check) and left > 0:
                if not (rows_max := self._loaded_rows(left)):
                    break
                self._slice_ms = now_ms + pause_ms
                check = self._check_rows if index.rows_to_check else self._check_entries
                left -= check(rows_max) + SEEK_COST_ROWS
                if self._size >= SLICE_BYTES:
                    break
        if not index.is_empty and now_ms >= self._count_ms:
            rows_max = SLOW_COUNT_ROWS if self._read_ahead.has_requests else COUNT_ROWS
            is_done = index.count_due(self._turn.wall_ms, rows_max)
            self._count_ms = now_ms + (self._config.quiet_ms // 2 if is_done else SLICE_MS)
        self.save_if_changed()

    def next_due_ms(self) -> int | None:
        """Return when `run` is next due, or None if there is nothing to check or count."""
        index = self._index
        times = [] if index.is_empty else [self._count_ms]
        if index.rows_to_check or index.entries_to_check:
            times.append(self._slice_ms)
        return min(times, default=None)

    def _loaded_rows(self, limit: int) -> int:
        """Return how many of the next rows or entries can be checked without waiting."""
        index = self._index
        partition, at = next(iter((index.rows_to_check or index.entries_to_check).items()))
        if index.rows_to_check:
            low, end = ring.partition_range(partition)
            return self._read_ahead.rows("expiry check", OBJECTS, [(at or low, end)], limit)
        low, end = row_entry_range(partition)
        ranges = [(at or low, end)]
        return self._read_ahead.rows("expiry check", DUE, ranges, limit, referenced=self._to_load)

    def _to_load(self, key: bytes, stored: bytes) -> tuple[int, bytes]:
        """Return the row that the check of an entry reads, or else the entry itself."""
        return (DUE, key) if self._index.is_verified(key) else row_of_entry(key, stored)

    def verify(self, partition: int, rows: list[Row], is_first: bool, is_last: bool) -> None:
        """Check the next rows that the scrub has read in this step, and then the entries."""
        index = self._index
        if is_first:
            index.forget_verified(partition)
        if partition in index.rows_to_check:
            return  # it is being checked anyway, and some of these rows may have just been lost
        for storage_key, record in rows:
            self._check_row(partition, storage_key, record)
        if is_last:
            index.entries_to_check[partition] = b""

    def _check_row(self, partition: int, storage_key: bytes, record: bytes) -> None:
        """Add the entries that a row lacks."""
        if intact(storage_key, record):  # the scrub handles the others
            clock, superseded = dvv.decode(record[CHECKSUM_BYTES:]), self._replica.superseded_ids
            if self._index.add_if_missing(storage_key, clock, superseded, self._turn.now_ms):
                self._count_correction(partition)

    def _check_rows(self, rows_max: int) -> int:
        """Add the missing entries of the next rows, and return the number of rows read."""
        index = self._index
        partition, at = next(iter(index.rows_to_check.items()))
        low, end = ring.partition_range(partition)
        rows = 0
        for storage_key, record in self._store.scan(OBJECTS, at or low, end, rows_max):
            rows += 1
            self._check_row(partition, storage_key, record)
            self._size += len(record)
            if rows == rows_max or self._size >= SLICE_BYTES:
                index.rows_to_check[partition] = storage_key + b"\0"
                return rows
        del index.rows_to_check[partition]
        index.entries_to_check[partition] = b""
        old_formats.delete_expiry_index(self._store, partition)
        if index.incomplete.pop(partition, self) is None:
            self._save()
        return rows

    def _check_entries(self, rows_max: int) -> int:
        """Remove those of the next entries that lack their row, and return the number read."""
        index, replica = self._index, self._replica
        partition, at = next(iter(index.entries_to_check.items()))
        low, end = row_entry_range(partition)
        entries = index.page(at or low, end, rows_max)
        for rows, entry in enumerate(entries, 1):
            if not index.is_verified(entry.key):
                obj = replica.obj(entry.storage_key)
                if index.remove_if_stale(entry, dvv.decode(obj), replica.superseded_ids):
                    self._count_correction(partition)
                self._size += len(obj)
            if rows == rows_max or self._size >= SLICE_BYTES:
                index.entries_to_check[partition] = entry.key + b"\0"
                return rows
        del index.entries_to_check[partition]
        index.forget_verified(partition)
        index.recount(partition)
        self._count_ms = min(self._count_ms, self._turn.now_ms)
        return len(entries)

    def _count_correction(self, partition: int) -> None:
        self.stats["expiry_entries_corrected"] += partition not in self._index.incomplete
