"""Stores hints: writes kept for a replica until it is reachable.

Each key has at most one hint row, which holds the object and its target replicas (`hint_targets`):

    checksum 8 | msgpack [[target, ...], since_wall_ms, obj, [put id, ...]]

The put ids are those that `obj` superseded; the target must remember them (D5). An empty `obj`
refers to this node's object row. A replica uses that when no fallback node is available, and it
does not count toward W a second time. See `hint_delivery` for delivery and rerouting, and
`hint_index` for what is kept in memory.

Invariants
  H2  A hint that may have counted toward W never expires. The time window and size cap reject only
      new hints that the write does not need. Each rejection is counted and triggers anti-entropy
      with the target as soon as it is up.
  H3  A fallback node acts for one specific replica, so every hint has a target (Dynamo §4.6).
  H4  Pending hints are recovered from disk after a restart. They are counted in key order, one
      slice at startup and the rest in the background. The index covers exactly the rows outside the
      uncounted range, and a partition that overlaps this range is assumed to have hints.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from dynamo.core.base import groups
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.read_ahead import ReadAhead
from dynamo.core.base.row_budget import RowBudget
from dynamo.core.base.spaces import CORRUPT, HINTS
from dynamo.core.base.storage_keys import (
    full_key_of,
    leaf_of,
    partition_of_storage_key,
    partitions_between,
)
from dynamo.core.cluster import ring
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.hints.hint_index import HintIndex
from dynamo.core.hints.hint_removals import HintRemovals
from dynamo.core.rows.bucket_summary import BucketSummary, bucket_of
from dynamo.core.rows.quarantine import EntryTest, quarantine_row, split_outdated
from dynamo.core.rows.replica import HINT_PARTITION, Replica, StoredPut
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, HintRow, decode_hint, encode_record, intact

_encode = msgspec.msgpack.Encoder().encode

ROW_OVERHEAD_BYTES = 64
# A hint carries at most this many superseded put ids: the latest, and up to RESENT_IDS_MAX older
# ones of resent puts, including their markers. The other replicas keep the rest.
SUPERSEDED_IDS_MAX, RESENT_IDS_MAX = 64, 32
EMPTY_OBJECT = dvv.encode([])
COUNT_ROWS, COUNT_BYTES = 1_024, 1 << 20  # the limits of one slice of the count


class Hints:
    """A node's stored hints, indexed by target replica."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._me = context.name
        self._store = context.store
        self.events = context.events
        self.stats = context.stats
        self._table = context.component(OwnershipTable)
        self._replica = context.component(Replica)
        self._read_ahead = context.component(ReadAhead)
        self.needs_repair: dict[str, None] = {}  # targets that missed a write and have no hint
        self.pending: dict[str, HintIndex] = {}  # by target
        self._buckets: dict[int, BucketSummary] = {}  # of the hints in `pending`, by partition
        # The (target, storage key) of hints in flight that have not been written since they were
        # sent. Comparing hints would not do, because `add_own` can write an identical one.
        self.unchanged: set[tuple[str, bytes]] = set()
        # Partition with hints for a former replica -> the rerouting cursor (H5).
        self.to_reroute: dict[int, bytes] = {}
        self.missed: dict[str, None] = {}  # as `needs_repair`, but cleared by `site_lag`
        # Set whenever there is a new hint, room to send one or a target to repair. Most steps have
        # none of these and skip delivery.
        self.has_work = context.turn.awake = True
        # The partitions whose hints are not all in `pending` yet, and the next key to count (H4).
        self.uncounted = range(0)
        self._count_at = b""
        self._removals: HintRemovals | None = None  # see `track_removals`
        self._unconfirmed = 0  # hints that were counted before a recount, and not found again yet
        self._recount(range(context.config.partitions))
        self._replica.ids.on_hidden = self._add_for_hidden_value

    # --- storing

    def add(
        self,
        storage_key: bytes,
        hint_target: str,
        obj: bytes,
        needed: bool,
        wall_ms: int,
        superseded: Iterable[bytes] = (),
    ) -> bool:
        """Store a hint. Returns False if it is optional and exceeds the window or cap.

        `superseded` lists the put ids that `obj` superseded. They are delivered with it, so that
        the target recognises late retries.
        """
        if not needed and self._is_over_limit(hint_target, storage_key, wall_ms):
            self.stats["hints_refused"] += 1
            self.request_repair(hint_target)
            return False
        hint_targets, since, stored, stored_ids = self._resolved_row(storage_key, wall_ms)
        if hint_targets:
            self.stats["hints_merged" if hint_target in hint_targets else "hints_shared"] += 1
        mine, theirs = dvv.decode(stored), dvv.decode(obj)
        merged = dvv.merge(mine, theirs)
        lost: list[bytes] = []
        if not self._replica.retire_if_peer_ahead(HINT_PARTITION, mine, theirs):
            lost = self._replica.remember_superseded(storage_key, mine, merged)
        stored_ids = self._join_ids(stored_ids, [*superseded, *lost])
        self.write(
            storage_key,
            HintRow(
                with_hint_target(hint_targets, hint_target), since, dvv.encode(merged), stored_ids
            ),
        )
        return True

    def add_own(
        self, storage_key: bytes, hint_target: str, wall_ms: int, superseded: Iterable[bytes] = ()
    ) -> None:
        """Store a hint for `hint_target` that refers to the local row."""
        if self._is_over_limit(hint_target, storage_key, wall_ms):
            self.stats["hints_refused"] += 1
            self.request_repair(hint_target)
        else:
            self._write_own(storage_key, hint_target, wall_ms, superseded)

    def _add_for_hidden_value(self, storage_key: bytes) -> None:
        """Send the other replicas a row that now hides a value (D5).

        Anti-entropy cannot replace these hints, because it compares rows and not their put ids.
        """
        partition = partition_of_storage_key(storage_key)
        if self._me in self._table.writers(partition):
            for hint_target in self._possible_targets(partition):
                self._write_own(storage_key, hint_target, self._replica.turn.wall_ms, ())

    def _write_own(
        self, storage_key: bytes, hint_target: str, wall_ms: int, superseded: Iterable[bytes]
    ) -> None:
        hint_targets, since, stored, stored_ids = self.row(storage_key) or HintRow([], wall_ms, b"")
        if stored:
            # This node stored the hint as a fallback, before it became a replica. Merge in the
            # local row: the old object alone, sent with put ids that only the local row superseded,
            # would make the target hide those values without having their replacement.
            stored = dvv.encode(
                dvv.merge(dvv.decode(stored), dvv.decode(self._replica.obj(storage_key)))
            )
        self.stats["hints_own"] += 1
        self.write(
            storage_key,
            HintRow(
                with_hint_target(hint_targets, hint_target),
                since,
                stored,
                self._join_ids(stored_ids, superseded),
            ),
        )

    def store_put(
        self,
        storage_key: bytes,
        owners: tuple[str, ...],
        context: dvv.Context,
        value: dvv.Value,
        wall_ms: int,
        update: dvv.ValueBuilder | None = None,
        separate_actor: bool = False,
        replaces: tuple[bytes, ...] = (),
    ) -> StoredPut:
        """Store a client's write as a hint for all replicas, using a hint-space actor (D3)."""
        hint_targets, since, stored, before = self._resolved_row(storage_key, wall_ms)
        clock = dvv.decode(stored)
        new, actor, n = self._replica.assign_dot(
            HINT_PARTITION, clock, context, value, update, separate_actor
        )
        superseded = [*self._replica.remember_superseded(storage_key, clock, new), *replaces]
        self._replica.ids.remember_all(replaces, partition_of_storage_key(storage_key), storage_key)
        for hint_target in owners:
            hint_targets = with_hint_target(hint_targets, hint_target)
        obj = dvv.encode(new)
        ids = self._join_ids(before, superseded)
        self.write(storage_key, HintRow(hint_targets, since, obj, ids))
        return new, obj, actor, n, superseded

    def _join_ids(self, stored_ids: tuple[bytes, ...], more: Iterable[bytes]) -> tuple[bytes, ...]:
        """Add to a hint's put ids, and drop the oldest beyond the limit."""
        ids = list(dict.fromkeys((*stored_ids, *more)))
        kept = 0
        while len(ids) > SUPERSEDED_IDS_MAX:
            if kept < RESENT_IDS_MAX and self._replica.ids.is_resent(ids[kept]):
                kept += 1
            else:
                del ids[kept]
        return tuple(ids)

    def peek(self, storage_key: bytes) -> bytes:
        """The hint's object, or b"" if there is none or it has only put ids (I6)."""
        row = self.row(storage_key)
        return row.obj if row is not None and row.obj != EMPTY_OBJECT else b""

    def _resolved_row(self, storage_key: bytes, wall_ms: int) -> HintRow:
        """Return a key's hint, resolving a reference to the local row into its object."""
        row = self.row(storage_key) or HintRow([], wall_ms, b"")
        if row.hint_targets and not row.obj:
            return HintRow(
                row.hint_targets, row.since_ms, self._replica.obj(storage_key), row.superseded
            )
        return row

    def request_repair(self, hint_target: str) -> None:
        """Schedule anti-entropy with `hint_target` for a write that has no hint."""
        self.needs_repair[hint_target] = self.missed[hint_target] = None
        self.has_work = self._replica.turn.awake = True

    def _is_over_limit(self, hint_target: str, storage_key: bytes, wall_ms: int) -> bool:
        index = self.pending.get(hint_target)
        if index is None or (
            index.bytes < self._config.hint_bytes_max
            and wall_ms - index.oldest_ms <= self._config.hint_window_ms
        ):
            return False
        row = self.row(storage_key)  # merging into an existing hint adds no row
        return row is None or hint_target not in row.hint_targets

    # --- rows ---------------------------------------------------------------------------------

    def row(self, storage_key: bytes) -> HintRow | None:
        """The hint for this key, or None."""
        record = self._store.get(HINTS, storage_key)
        return None if record is None else self.read(storage_key, record)

    def read(self, storage_key: bytes, record: bytes) -> HintRow | None:
        if intact(storage_key, record):
            return decode_hint(record[CHECKSUM_BYTES:])
        self._store.put(CORRUPT, storage_key, record)
        self.abandon(storage_key)
        return None

    def _put(self, storage_key: bytes, row: HintRow, before: HintRow | None) -> None:
        self._store.put(HINTS, storage_key, encode_record(storage_key, _encode(row)))
        if before is None or before.obj != row.obj:
            old = before.obj if before else b""
            self._replica.expiry_index.update_hint(storage_key, old, row.obj)
            self._replica.check_format(dvv.decode(row.obj))
        self._count_created(storage_key, before.hint_targets if before else [], row.hint_targets)

    def _delete(self, storage_key: bytes, before: HintRow | None) -> None:
        self._store.delete(HINTS, storage_key)
        if self._removals is not None:
            self._removals.record(storage_key, self._replica.turn.now_ms)
        self._replica.expiry_index.update_hint(storage_key, before.obj if before else b"", b"")
        self._count_created(storage_key, before.hint_targets if before else [], [])

    def abandon(self, storage_key: bytes) -> None:
        """Abandon a lost hint and schedule anti-entropy with all its targets."""
        self._delete_corrupt(storage_key)
        if self._is_counted(storage_key):
            partition = partition_of_storage_key(storage_key)
            self._recount(range(partition, partition + 1))

    def _delete_corrupt(self, storage_key: bytes) -> None:
        self._delete(storage_key, None)
        self.stats["hints_corrupt"] += 1
        self.events.append(("hint corrupt", storage_key.hex()))
        if self.uncounted:  # the counts cannot reveal its targets
            for name in self._possible_targets(partition_of_storage_key(storage_key)):
                self.request_repair(name)

    def _possible_targets(self, partition: int) -> list[str]:
        return [name for name in self._table.writers(partition) if name != self._me]

    def handle_lost_range(self, start: bytes, end: bytes | None) -> None:
        """Schedule anti-entropy for the targets of hints lost from a key range."""
        if self._removals is not None:
            self._removals.record_all(self._replica.turn.now_ms)
        partitions = partitions_between(start, end, self._config.partitions)
        if hinted := [partition for partition in partitions if self.has_pending(partition)]:
            self._recount(range(hinted[0], hinted[-1] + 1))

    def write(self, storage_key: bytes, row: HintRow) -> None:
        """Store a hint, and schedule its delivery to all its targets."""
        before = self.row(storage_key)
        self._put(storage_key, row, before)
        if groups.is_grouped(full_key_of(storage_key)):
            self._replica.deleted_spans.on_write(storage_key)
        self._replica.trust.has_new_data = self._replica.turn.wrote = True
        for hint_target in row.hint_targets:
            self.unchanged.discard((hint_target, storage_key))
        if self._is_counted(storage_key):
            self._index(storage_key, row)
        if before is not None:
            self._unindex(storage_key, before, before.hint_targets)

    def _index(self, storage_key: bytes, row: HintRow) -> None:
        partition = partition_of_storage_key(storage_key)
        if partition not in self._buckets:
            self._buckets[partition] = BucketSummary()
        for hint_target in row.hint_targets:
            self._buckets[partition].add(bucket_of(storage_key), leaf_of(storage_key))
            if hint_target not in self.pending:
                self.pending[hint_target] = HintIndex(row.since_ms)
            index = self.pending[hint_target]
            index.add(partition, 1, len(row.obj) + ROW_OVERHEAD_BYTES)
            index.enqueue(storage_key)
            index.oldest_ms = min(index.oldest_ms, row.since_ms)
            if self.is_former_replica(hint_target, partition):
                self.to_reroute[partition] = b""
        self.has_work = self._replica.turn.awake = True

    def _unindex(self, storage_key: bytes, row: HintRow, hint_targets: list[str]) -> None:
        if not self._is_counted(storage_key):
            return
        partition = partition_of_storage_key(storage_key)
        for hint_target in hint_targets:
            index = self.pending[hint_target]
            index.add(partition, -1, -len(row.obj) - ROW_OVERHEAD_BYTES)
            self._buckets[partition].remove(storage_key)
            if not index.count:
                del self.pending[hint_target]
        if not self.has_pending(partition):
            self._buckets.pop(partition, None)

    def mark_delivered(self, hint_target: str, storage_key: bytes, row: HintRow) -> None:
        hint_targets = [other for other in row.hint_targets if other != hint_target]
        if hint_targets:
            self._put(storage_key, row._replace(hint_targets=hint_targets), row)
        else:
            self._delete(storage_key, row)
        self._unindex(storage_key, row, [hint_target])
        self.stats["hints_delivered"] += 1

    def is_former_replica(self, hint_target: str, partition: int) -> bool:
        """Return whether a hint's target has stopped owning the partition (H5).

        A removed node remains the target while the ownership record lists it. Its hints count
        toward W and wait for its replacement.
        """
        return hint_target not in self._table.writers(partition)

    def page(self, start: bytes, end: bytes, rows: int, size: int) -> list[tuple[bytes, bytes]]:
        """One page of hint records from `start`, limited by count and size."""
        records = []
        for storage_key, record in self._store.scan(HINTS, start, end, rows):
            records.append((storage_key, record))
            size -= len(record)
            if size <= 0:
                break
        return records

    def set_targets(self, storage_key: bytes, row: HintRow, hint_targets: list[str]) -> None:
        """Replace a hint's list of targets."""
        if hint_targets:
            self.write(storage_key, row._replace(hint_targets=hint_targets))
        else:
            self._delete(storage_key, row)
            self._unindex(storage_key, row, row.hint_targets)

    def has_pending(self, partition: int) -> bool:
        """Return whether any hints may be pending for a partition."""
        return partition in self.uncounted or any(
            partition in index.partitions for index in self.pending.values()
        )

    def track_removals(self) -> None:
        """Make `had_hint` cover the hints that are removed from now on."""
        self._removals = self._removals or HintRemovals()

    def had_hint(self, storage_key: bytes, since_ms: int) -> bool:
        """Return whether a key has a hint, or may have had one at any time from `since_ms`."""
        if self.has_pending(partition_of_storage_key(storage_key)) and self.row(storage_key):
            return True
        return self._removals is not None and self._removals.latest_ms(storage_key) >= since_ms

    def buckets(self, partition: int) -> BucketSummary | None:
        """The bucket summary of a partition's hints, or None until they have been counted."""
        return None if partition in self.uncounted else self._buckets.get(partition)

    @property
    def empty(self) -> bool:
        """Whether this node is known to have no hints."""
        return not self.pending and not self.uncounted

    def quarantine(self, storage_key: bytes, is_recent: EntryTest) -> bool:
        """Move a hint aside for review, except its recent entries. Return False if all are."""
        row = self.row(storage_key)
        if row is None or (not row.obj and self._replica.obj(storage_key)):
            return False  # the local row that it refers to has stayed in service
        kept, outdated = split_outdated(dvv.decode(row.obj), is_recent)
        if outdated:
            record = encode_record(storage_key, dvv.encode(outdated))
            quarantine_row(self._store, storage_key, record)
        if kept:
            self.write(storage_key, row._replace(obj=dvv.encode(kept)))
        else:
            self._discard_row(storage_key, row)
        return bool(outdated or not kept)

    def _discard_row(self, storage_key: bytes, row: HintRow) -> None:
        """Delete a hint without delivering it."""
        self.set_targets(storage_key, row, [])
        self.stats["hints_discarded"] += len(row.hint_targets)

    def delete_rows(self, budget: RowBudget) -> None:
        """Delete the first hints, if deleting all of them at once would take too long."""
        for storage_key, record in () if self._store.has_range_tombstones else budget.scan(HINTS):
            if row := self.read(storage_key, record):
                self._discard_row(storage_key, row)

    def discard(self) -> None:
        """Delete all hints."""
        self._store.delete_range(HINTS, b"", None)
        if self._removals is not None:
            self._removals.record_all(self._replica.turn.now_ms)
        self.stats["hints_discarded"] += sum(self.counts().values())
        self.pending.clear()
        self._buckets.clear()
        self.to_reroute.clear()
        self._end_count()

    # --- counting (H4) ----------------------------------------------------------------------------

    def _is_counted(self, storage_key: bytes) -> bool:
        return (
            not self.uncounted
            or storage_key < self._count_at
            or partition_of_storage_key(storage_key) >= self.uncounted.stop
        )

    def _recount(self, partitions: range) -> None:
        """Begin to count the stored hints of these partitions again.

        The targets of a lost or corrupt hint are known only from the counts that have fallen.
        """
        if uncounted := self.uncounted:
            start, stop = (
                min(partitions.start, uncounted.start),
                max(partitions.stop, uncounted.stop),
            )
            partitions = range(start, stop)
        counts = self.counts()
        self._buckets = {x: summary for x, summary in self._buckets.items() if x not in partitions}
        for index in self.pending.values():
            for partition in [x for x in index.partitions if x in partitions]:
                count, size = index.partitions[partition]
                index.add(partition, -count, -size)
                self._unconfirmed += count
        self.uncounted, self._count_at = partitions, ring.partition_range(partitions.start)[0]
        self.count_slice()
        self.has_work = self._replica.turn.awake = True
        for hint_target, count in counts.items():
            if self.pending[hint_target].count < count:
                self.request_repair(hint_target)
            if not self.pending[hint_target].count:
                del self.pending[hint_target]

    def count_slice(self) -> bool:
        """Index the next slice of the uncounted hints. Return False if it is not loaded yet."""
        end = ring.partition_range(self.uncounted[-1])[1]
        rows = self._read_ahead.rows("hint count", HINTS, [(self._count_at, end)], COUNT_ROWS)
        if not rows:
            return False
        page = self.page(self._count_at, end, rows, COUNT_BYTES)
        for storage_key, record in page:
            if intact(storage_key, record):
                self._count_row(storage_key, decode_hint(record[CHECKSUM_BYTES:]))
            else:  # quarantine it, so that it cannot block the delivery of the others
                self._store.put(CORRUPT, storage_key, record)
                self._delete_corrupt(storage_key)
        if len(page) < rows and sum(len(record) for _, record in page) < COUNT_BYTES:
            self._end_count()
        else:
            self._count_at = page[-1][0] + b"\0"
            self.uncounted = range(partition_of_storage_key(self._count_at), self.uncounted.stop)
        return True

    def _count_row(self, storage_key: bytes, row: HintRow) -> None:
        """Index a stored hint that the count has reached."""
        self._index(storage_key, row)
        # Hints from before 0.7.0 have no entry.
        self._replica.expiry_index.update_hint(storage_key, b"", row.obj)
        self._count_found(len(row.hint_targets))

    def _end_count(self) -> None:
        self.uncounted = range(0)
        if self._unconfirmed:
            self.stats["hints_lost"] += self._unconfirmed
            self._unconfirmed = 0

    def _count_found(self, count: int) -> None:
        known = min(count, self._unconfirmed)
        self._unconfirmed -= known
        self.stats["hints_created"] += count - known

    def _count_created(self, storage_key: bytes, before: list[str], after: list[str]) -> None:
        """Update `hints_created` for a row whose targets change."""
        if self._is_counted(storage_key):
            self.stats["hints_created"] += len({*after}.difference(before))
        else:  # the count will find only the remaining targets
            self._count_found(len({*before}.difference(after)))

    def counts(self) -> dict[str, int]:
        """The number of pending hints per target, without those that are still uncounted."""
        return {target: self.pending[target].count for target in sorted(self.pending)}

    def owed(self) -> dict[str, int]:
        """Like `counts`, but at least 1 for each replica that may have uncounted hints."""
        possible = {name: 1 for x in self.uncounted for name in self._possible_targets(x)}
        return possible | self.counts()

    def sizes(self) -> dict[str, int]:
        """The size of pending hints per target, in bytes."""
        return {target: self.pending[target].bytes for target in sorted(self.pending)}

    def oldest(self) -> dict[str, int]:
        """A lower bound on the wall-clock time of each target's oldest hint, in ms."""
        return {target: self.pending[target].oldest_ms for target in sorted(self.pending)}

    def check(self) -> None:
        """Assert that the index matches the stored hints (H4). Reads every hint row."""
        stored: dict[str, HintIndex] = {}
        buckets: dict[int, BucketSummary] = {}
        for storage_key, record in self._store.scan(HINTS):
            assert intact(storage_key, record), "hint record"
            row = decode_hint(record[CHECKSUM_BYTES:])
            for hint_target in row.hint_targets if self._is_counted(storage_key) else ():
                index = stored.setdefault(hint_target, HintIndex(0))
                size = len(row.obj) + ROW_OVERHEAD_BYTES
                partition = partition_of_storage_key(storage_key)
                index.add(partition, 1, size)
                summary = buckets.setdefault(partition, BucketSummary())
                summary.add(bucket_of(storage_key), leaf_of(storage_key))
        assert stored.keys() == self.pending.keys(), "H4"
        for hint_target, index in stored.items():
            assert index.partitions == self.pending[hint_target].partitions, "H4"
        for partition, summary in buckets.items():
            assert self._buckets[partition].covers(summary), "M4: a summary names every hint"


def with_hint_target(hint_targets: list[str], hint_target: str) -> list[str]:
    return hint_targets if hint_target in hint_targets else sorted([*hint_targets, hint_target])
