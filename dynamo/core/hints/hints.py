"""Stores hints: writes kept for a replica until it is reachable.

Each key has at most one hint row, which holds the object and its target replicas (`hint_targets`):

    checksum 8 | msgpack [[target, ...], since_wall_ms, obj, [put id, ...]]

The put ids are those that `obj` superseded; the target must remember them (D5). An empty `obj`
refers to this node's object row. A replica uses that when no fallback node is available, and it
does not count toward W a second time. See `hint_delivery` for delivery and rerouting.

Invariants
  H2  A hint that may have counted toward W never expires. The time window and size cap reject only
      new hints that the write does not need. Each rejection is counted and triggers anti-entropy
      with the target as soon as it is up.
  H3  A fallback node acts for one specific replica, so every hint has a target (Dynamo §4.6).
  H4  Pending hints are recovered from disk at startup.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import msgspec

from dynamo.core.base import groups
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import CORRUPT, HINTS
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.rows.quarantine import quarantine_row
from dynamo.core.rows.replica import HINT_PARTITION, Replica, StoredPut
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, HintRow, decode_hint, encode_record, intact

_encode = msgspec.msgpack.Encoder().encode

ROW_OVERHEAD_BYTES = 64
# A hint carries at most this many superseded put ids, the latest. They matter for twice the longest
# deadline; if a key gets more writes in that time while the target is down, the oldest are lost.
SUPERSEDED_IDS_MAX = 64
EMPTY_OBJECT = dvv.encode([])


class Hints:
    """A node's stored hints, indexed by target replica."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._store = context.store
        self.events = context.events
        self.stats = context.stats
        self._table = context.component(OwnershipTable)
        self._replica = context.component(Replica)
        self.needs_repair: dict[str, None] = {}  # targets that missed a write and have no hint
        self.pending: dict[str, dict[bytes, int]] = {}  # target -> storage key -> bytes
        # Target -> partition -> number of hints.
        self.partition_counts: dict[str, dict[int, int]] = {}
        # The (target, storage key) of hints in flight that have not been written since they were
        # sent. Comparing hints would not do, because `add_own` can write an identical one.
        self.unchanged: set[tuple[str, bytes]] = set()
        self._bytes: dict[str, int] = {}
        self._oldest: dict[str, int] = {}  # target -> lower bound of its hints' since_wall_ms
        # Partition with hints for a former replica -> the rerouting cursor (H5).
        self.to_reroute: dict[int, bytes] = {}
        self.missed: dict[str, None] = {}  # as `needs_repair`, but cleared by `site_lag`
        # Set whenever there is a new hint, room to send one or a target to repair. Most steps have
        # none of these and skip delivery.
        self.has_work = context.turn.awake = True
        for storage_key, record in list(context.store.scan(HINTS)):
            row = self.read(storage_key, record)
            if row is not None:
                for hint_target in row.hint_targets:
                    self._index(hint_target, storage_key, row)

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
        stored_ids = _latest(stored_ids, [*superseded, *lost])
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
            return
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
                _latest(stored_ids, superseded),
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
    ) -> StoredPut:
        """Store a client's write as a hint for all replicas, using a hint-space actor (D3)."""
        hint_targets, since, stored, before = self._resolved_row(storage_key, wall_ms)
        clock = dvv.decode(stored)
        new, actor, n = self._replica.assign_dot(
            HINT_PARTITION, clock, context, value, update, separate_actor
        )
        superseded = self._replica.remember_superseded(storage_key, clock, new)
        for hint_target in owners:
            hint_targets = with_hint_target(hint_targets, hint_target)
        obj = dvv.encode(new)
        self.write(storage_key, HintRow(hint_targets, since, obj, _latest(before, superseded)))
        return new, obj, actor, n, superseded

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
        if storage_key in self.pending.get(hint_target, ()):
            return False  # merging into an existing hint adds no row
        if self._bytes.get(hint_target, 0) >= self._config.hint_bytes_max:
            return True
        return wall_ms - self._oldest.get(hint_target, wall_ms) > self._config.hint_window_ms

    # --- rows ---------------------------------------------------------------------------------

    def row(self, storage_key: bytes) -> HintRow | None:
        """The hint for this key, or None."""
        record = self._store.get(HINTS, storage_key)
        return None if record is None else self.read(storage_key, record)

    def read(self, storage_key: bytes, record: bytes) -> HintRow | None:
        if intact(storage_key, record):
            return decode_hint(record[CHECKSUM_BYTES:])
        # Quarantine a corrupt hint, so that it cannot block the delivery of the others.
        self._store.put(CORRUPT, storage_key, record)
        self.abandon(storage_key)
        return None

    def abandon(self, storage_key: bytes) -> None:
        """Abandon a lost hint and schedule anti-entropy with all its targets."""
        self._store.delete(HINTS, storage_key)
        self.stats["hints_corrupt"] += 1
        self.events.append(("hint corrupt", storage_key.hex()))
        for hint_target in [
            hint_target for hint_target, pending in self.pending.items() if storage_key in pending
        ]:
            self.request_repair(hint_target)
            self.drop(hint_target, storage_key)

    def handle_lost_range(self, start: bytes, end: bytes | None) -> None:
        """Schedule anti-entropy for the targets of hints lost from a key range.

        Some keys may have been rewritten since, with fewer targets.
        """
        for hint_target, pending in list(self.pending.items()):
            for storage_key in [
                storage_key
                for storage_key in pending
                if start <= storage_key and (end is None or storage_key < end)
            ]:
                row = self.row(storage_key)
                if row is None or hint_target not in row.hint_targets:
                    self.stats["hints_lost"] += 1
                    self.request_repair(hint_target)
                    # `row` drops a hint that it finds corrupt.
                    if storage_key in self.pending.get(hint_target, ()):
                        self.drop(hint_target, storage_key)

    def write(self, storage_key: bytes, row: HintRow) -> None:
        self._store.put(HINTS, storage_key, encode_record(storage_key, _encode(row)))
        if groups.is_grouped(full_key_of(storage_key)):
            groups.mark_in_use(self._store, self._replica.turn)
        self._replica.trust.has_new_data = True
        for hint_target in row.hint_targets:
            self._index(hint_target, storage_key, row)

    def _index(self, hint_target: str, storage_key: bytes, row: HintRow) -> None:
        self.unchanged.discard((hint_target, storage_key))
        pending = self.pending.setdefault(hint_target, {})
        size = len(row.obj) + ROW_OVERHEAD_BYTES
        if storage_key not in pending:
            self.stats["hints_created"] += 1
            partition = partition_of_storage_key(storage_key)
            partition_ids = self.partition_counts.setdefault(hint_target, {})
            partition_ids[partition] = partition_ids.get(partition, 0) + 1
            if self.is_former_replica(hint_target, partition):
                self.to_reroute[partition] = b""
        self._bytes[hint_target] = (
            self._bytes.get(hint_target, 0) + size - pending.get(storage_key, 0)
        )
        pending[storage_key] = size
        self.has_work = self._replica.turn.awake = True
        self._oldest[hint_target] = min(self._oldest.get(hint_target, row.since_ms), row.since_ms)

    def mark_delivered(self, hint_target: str, storage_key: bytes, row: HintRow) -> None:
        hint_targets = [other for other in row.hint_targets if other != hint_target]
        if hint_targets:
            left = row._replace(hint_targets=hint_targets)
            self._store.put(HINTS, storage_key, encode_record(storage_key, _encode(left)))
        else:
            self._store.delete(HINTS, storage_key)
        self.drop(hint_target, storage_key)
        self.stats["hints_delivered"] += 1

    def drop(self, hint_target: str, storage_key: bytes) -> None:
        self._bytes[hint_target] -= self.pending[hint_target].pop(storage_key)
        partition_ids, partition = (
            self.partition_counts[hint_target],
            partition_of_storage_key(storage_key),
        )
        partition_ids[partition] -= 1
        if not partition_ids[partition]:
            del partition_ids[partition]
        if not self.pending[hint_target]:
            del (
                self.pending[hint_target],
                self._bytes[hint_target],
                self._oldest[hint_target],
                self.partition_counts[hint_target],
            )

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
            self._store.delete(HINTS, storage_key)
        for hint_target in row.hint_targets:
            if hint_target not in hint_targets:
                self.drop(hint_target, storage_key)

    def has_pending(self, partition: int) -> bool:
        """Return whether any hints are pending for a partition."""
        return any(partition in partition_ids for partition_ids in self.partition_counts.values())

    def quarantine_partition(self, partition: int) -> int:
        """Move a partition's hints aside for operator review and return their number."""
        records = list(self._store.scan(HINTS, *ring.partition_range(partition)))
        for storage_key, record in records:
            row = self.read(storage_key, record)
            if row is None:
                continue
            if row.obj:  # otherwise it refers to the local row, which is also kept
                quarantine_row(self._store, storage_key, encode_record(storage_key, row.obj))
            self._store.delete(HINTS, storage_key)
            for hint_target in [
                hint_target
                for hint_target, pending in self.pending.items()
                if storage_key in pending
            ]:
                self.drop(hint_target, storage_key)
                self.stats["hints_discarded"] += 1
        return len(records)

    def discard(self) -> None:
        """Delete all hints."""
        self._store.delete_range(HINTS, b"", None)
        self.stats["hints_discarded"] += sum(map(len, self.pending.values()))
        for index in (
            self.pending,
            self.partition_counts,
            self._bytes,
            self._oldest,
            self.to_reroute,
        ):
            index.clear()

    def counts(self) -> dict[str, int]:
        """The number of pending hints per target."""
        return {hint_target: len(pending) for hint_target, pending in sorted(self.pending.items())}

    def sizes(self) -> dict[str, int]:
        """The size of pending hints per target, in bytes."""
        return {hint_target: self._bytes[hint_target] for hint_target in sorted(self.pending)}

    def oldest(self) -> dict[str, int]:
        """A lower bound on the wall-clock time of each target's oldest hint, in ms."""
        return {hint_target: self._oldest[hint_target] for hint_target in sorted(self.pending)}

    def check(self) -> None:
        """Assert that the index matches the stored hints (H4). Reads every hint row."""
        stored: dict[str, list[bytes]] = {}
        for storage_key, record in self._store.scan(HINTS):
            assert intact(storage_key, record), "hint record"
            for hint_target in decode_hint(record[CHECKSUM_BYTES:]).hint_targets:
                stored.setdefault(hint_target, []).append(storage_key)
        indexed = {
            hint_target: sorted(pending) for hint_target, pending in self.pending.items() if pending
        }
        assert indexed == {hint_target: sorted(keys) for hint_target, keys in stored.items()}, "H4"
        for hint_target, pending in self.pending.items():
            partition_ids = Counter(
                partition_of_storage_key(storage_key) for storage_key in pending
            )
            assert partition_ids == self.partition_counts[hint_target], (
                "H5: partitions with pending hints"
            )


def _latest(stored_ids: tuple[bytes, ...], more: Iterable[bytes]) -> tuple[bytes, ...]:
    return tuple(dict.fromkeys((*stored_ids, *more)))[-SUPERSEDED_IDS_MAX:]


def with_hint_target(hint_targets: list[str], hint_target: str) -> list[str]:
    return hint_targets if hint_target in hint_targets else sorted([*hint_targets, hint_target])
