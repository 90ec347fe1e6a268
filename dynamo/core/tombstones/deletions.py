"""Records the keys purged since a node was removed, in case that node returns.

Garbage collection does not wait for removed nodes, so a returning node may hold both deleted values
and unique writes. A replica that has owned the partition since the removal took part in every purge
and can tell them apart.

    on removal     records the partitions that this node owns and has synced
    on purge       records each key and its version vector, in the same transaction
    ASK_DELETED    asks which of some keys have been deleted since the removal
    DELETED_ARE    returns each key's known clock and whether it contained a tombstone

Lookups use keys rather than dots: contexts, retries and read repair can spread a value anywhere,
but its tombstone has the same key. Wall clocks are not involved.

Nothing is recorded unless a removed node can return. Each key costs about 50 bytes. Beyond
KEYS_MAX, the replica discards the records and reports that it cannot tell.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.messages import Malformed
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import PURGED
from dynamo.core.base.storage_keys import partition_of_storage_key, partition_prefix_of
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.items import DISCARD, REMOVED
from dynamo.core.rows.quarantine import is_dead, superseded_part
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import digest

# "NAME/" -> empty, and "NAME/PARTITION" -> the collection mark at the removal (see `_Watch`)
WATCH, WATCH_END = b"removed/", b"removed0"
KEYS = b"erased/"  # partition -> key count; partition + key hash -> the key's version vector
KEYS_MAX, PARTITION_KEYS_MIN = 4_000_000, 100  # total limit; minimum limit per partition
ACTORS_MAX = 64  # per key; if repeated deletes exceed it, the version vector is discarded
REPORT_MS = 5_000  # interval at which a removed node reports its quarantined key count
# A key's status since a removal. DELETED_NO_CLOCK: it was deleted, but its version vector was not
# recorded.
NOT_DELETED, DELETED, DELETED_NO_CLOCK = range(3)


def collected(cluster: ClusterState, partition: int) -> int:
    """The mark of a partition's latest garbage collection, or 0 if there was none."""
    mark = cluster.collected.get(str(partition))
    return 0 if mark is None else mark.number


class _Watch:
    """The partitions whose deletes this replica records for one removed node.

    `partition_mask` is a bit mask. `marks` has each partition's collection mark at the time of the
    removal.
    """

    __slots__ = ("marks", "partition_mask")

    def __init__(self) -> None:
        self.partition_mask = 0
        self.marks: dict[int, int] = {}

    def add(self, partition: int, mark: int) -> None:
        self.partition_mask |= 1 << partition
        self.marks[partition] = mark


class DeletionLog:
    """Records deleted keys for removed nodes and responds to their queries."""

    def __init__(self, context: NodeContext) -> None:
        self._store = context.store
        self._turn = context.turn
        self._outbox = context.outbox
        self._cluster = context.component(ClusterState)
        self._replica = context.component(Replica)
        self._watches: dict[str, _Watch] = {}
        for key, mark in context.store.scan(PURGED, WATCH, WATCH_END):
            name, _, partition = key[len(WATCH) :].partition(b"/")
            watch = self._watches.setdefault(name.decode(), _Watch())
            if partition:
                watch.add(int.from_bytes(partition, "big"), int.from_bytes(mark, "big"))
        self._partitions = 0  # bit mask: the union of all watches' partitions
        self._seen: tuple[int, bytes] = (-1, b"")
        # The members at the last check. For a node that had already been removed by then, the
        # deletion history is incomplete.
        self._members = self._member_names()
        self._holders: dict[str, tuple[int, int]] = {}  # removed node -> (quarantined keys, when)
        self._update_mask()

    def _member_names(self) -> frozenset[str]:
        cluster = self._cluster
        return cluster.member_names if cluster.confirmed else frozenset()

    def _update_mask(self) -> None:
        self._partitions = 0
        for watch in self._watches.values():
            self._partitions |= watch.partition_mask

    # --- removed nodes and watched partitions

    def follow(self) -> bool:
        """Track removed nodes and this node's partitions. Return whether a removal is new."""
        cluster = self._cluster
        seen = (
            cluster.membership_version + cluster.table.changes,
            self._replica.identity.synced_partitions,
        )
        if seen == self._seen:
            return False
        self._seen = seen
        removed = {
            name
            for name, desired in cluster.desired_statuses.items()
            if desired.status == REMOVED and not desired.flags & DISCARD and name != cluster.name
        }
        held = self._synced_mask() if removed else 0
        newly_removed = sorted(removed - self._watches.keys())
        for name in newly_removed:
            self._begin(name, held if name in self._members else 0)
        for name, watch in list(self._watches.items()):
            if name not in removed:
                del self._watches[name]
                start = _watch_key(name)
                self._store.delete_range(PURGED, start, start + b"\xff" * 3)
            else:
                self._lose(name, watch, watch.partition_mask & ~held)
        self._members = self._member_names()
        self._drop_unwatched()
        return bool(newly_removed)

    def _synced_mask(self) -> int:
        """Return a bit mask of the partitions that this node owns and has synced."""
        me, synced = self._cluster.name, self._replica.identity.synced
        bits = bytearray(len(self._replica.identity.synced_partitions))
        for partition, ownership in enumerate(self._cluster.table.ownerships):
            if me in ownership.current and synced(partition):
                bits[partition >> 3] |= 1 << (partition & 7)
        return int.from_bytes(bits, "little")

    def _begin(self, name: str, partition_mask: int) -> None:
        """Start recording deletes in these partitions for a removed node."""
        watch = self._watches[name] = _Watch()
        self._store.put(PURGED, _watch_key(name), b"")
        for partition in _numbers(partition_mask):
            mark = collected(self._cluster, partition)
            watch.add(partition, mark)
            self._store.put(PURGED, _watch_key(name, partition), mark.to_bytes(8, "big"))

    def _lose(self, name: str, watch: _Watch, partition_mask: int) -> None:
        for partition in _numbers(partition_mask & watch.partition_mask):
            watch.partition_mask ^= 1 << partition
            del watch.marks[partition]
            self._store.delete(PURGED, _watch_key(name, partition))

    def _drop_unwatched(self) -> None:
        """Discard the recorded keys of partitions that are no longer watched."""
        before = self._partitions
        self._update_mask()
        for partition in _numbers(before & ~self._partitions):
            start = KEYS + partition.to_bytes(2, "big")
            self._store.delete_range(PURGED, start, start + b"\xff" * 9)

    def lose(self) -> None:
        """Invalidate the deletion history after part of it was lost."""
        for name, watch in self._watches.items():
            self._lose(name, watch, watch.partition_mask)
        self._drop_unwatched()

    def forget(self, partition: int) -> None:
        """Invalidate a partition's history because this node missed a purge."""
        if self._partitions >> partition & 1:
            for name, watch in self._watches.items():
                self._lose(name, watch, 1 << partition)
            self._drop_unwatched()

    # --- deleted keys

    def record_purge(self, storage_key: bytes, obj: bytes) -> None:
        """Record a row that is being purged."""
        partition = partition_of_storage_key(storage_key)
        if not self._partitions >> partition & 1:
            return
        count_key, key = KEYS + partition_prefix_of(storage_key), _key(storage_key)
        count = int.from_bytes(self._store.get(PURGED, count_key) or b"", "big") + 1
        if count > max(PARTITION_KEYS_MIN, KEYS_MAX // self._cluster.table.partitions):
            self.forget(partition)
            return
        known = self._store.get(PURGED, key)
        if known is None:
            self._store.put(PURGED, count_key, count.to_bytes(4, "big"))
        if known == b"":
            return
        clock = dvv.merge(dvv.decode(known or b""), _bare(dvv.decode(obj)))
        self._store.put(PURGED, key, dvv.encode(clock) if len(clock) <= ACTORS_MAX else b"")

    def on_ask(self, sender: str, message: m.AskDeleted, sent_at_ms: int) -> None:
        """Tell a removed node which of its keys were deleted since, and what is known of them."""
        partition = message.arc
        cluster, table = self._cluster, self._cluster.table
        if not 0 <= partition < table.partitions:
            raise Malformed("ASK_DELETED names an unknown partition")
        if not all(
            type(storage_key) is bytes
            and partition_prefix_of(storage_key) == partition.to_bytes(2, "big")
            for storage_key in message.keys
        ):
            raise Malformed("ASK_DELETED must list storage keys from one partition")
        if (
            not cluster.has_departed(sender)
            or not cluster.confirmed
            or cluster.has_departed(cluster.name)
        ):
            return
        self._holders[sender] = message.kept, self._turn.now_ms
        if not message.keys:
            return
        ownership = table.ownerships[partition]
        if (message.ver, message.phase) != ownership.epoch:
            refusal = m.Refused(message.req, partition, *ownership.fields)
            self._outbox.append((sender, refusal))
        elif cluster.name in ownership.current:
            watch = self._watches.get(sender)
            # A lower mark means that the sender's disk is outdated and also missed collections from
            # before its removal.
            knows = (
                watch is not None
                and bool(watch.partition_mask >> partition & 1)
                and message.mark >= watch.marks[partition]
                and self._replica.identity.counts_toward_r(partition)
            )
            rows = list(self._known(message.keys))
            self._outbox.append(
                (
                    sender,
                    m.DeletedAre(
                        message.req, partition, int(knows), collected(cluster, partition), rows
                    ),
                )
            )

    def _known(self, keys: list[bytes]) -> Iterator[list[Any]]:
        """Yield [storage key, status, known clock, deleted part of it] for each known key.

        An expired value counts as a delete, because the current collection may still purge it.
        """
        wall_ms = self._turn.wall_ms
        for storage_key in keys:
            row = dvv.decode(self._replica.obj(storage_key))
            purged = self._store.get(PURGED, _key(storage_key))
            if not row and purged is None:
                continue
            has_tombstone = any(is_dead(value, wall_ms) for value in dvv.values_of(row))
            before = dvv.decode(purged or b"")
            deleted = (
                DELETED_NO_CLOCK
                if purged == b""
                else DELETED
                if has_tombstone or purged
                else NOT_DELETED
            )
            clocks = row, superseded_part(row, wall_ms)
            known, gone = (dvv.merge(_bare(clock), before) for clock in clocks)
            yield [storage_key, deleted, dvv.encode(known), dvv.encode(gone)]

    def quarantine_holders(self) -> dict[str, reports.RemovedHolder]:
        """The key counts and addresses of running removed nodes that hold keys for review."""
        since_ms = self._turn.now_ms - 3 * REPORT_MS
        holders: dict[str, reports.RemovedHolder] = {}
        for name, (keys, reported_ms) in sorted(self._holders.items()):
            member = self._cluster.member(name)
            if keys and reported_ms >= since_ms and member is not None:
                holders[name] = {"keys": keys, "address": f"{member.host}:{member.client_port}"}
        return holders


def _numbers(partition_mask: int) -> Iterator[int]:
    """Yield the partition numbers in a bit mask."""
    for at, bits in enumerate(
        partition_mask.to_bytes((partition_mask.bit_length() + 7) // 8, "little")
    ):
        if bits:
            yield from (at << 3 | bit for bit in range(8) if bits >> bit & 1)


def _watch_key(name: str, partition: int = -1) -> bytes:
    return WATCH + name.encode() + b"/" + (b"" if partition < 0 else partition.to_bytes(2, "big"))


def _bare(clock: dvv.Clock) -> dvv.Clock:
    """Return the clock without its values."""
    return [(actor, n, []) for actor, n, _ in clock]


def _key(storage_key: bytes) -> bytes:
    return KEYS + partition_prefix_of(storage_key) + digest(storage_key)[:8]
