"""Saves, loads and rebuilds Merkle trees.

Trees are held in memory, saved on clean shutdown and loaded at startup. After a crash, they are
rebuilt SLICE_ROWS or SLICE_BYTES at a time while the node serves. A partition is not compared until
its tree is complete (M3). A shutdown saves the trees that are complete, so that a node which only
runs briefly finishes over several runs.

Slices are short, so that a request waits little for one. An idle node runs one every millisecond,
including in the gaps between requests. A node without such gaps rebuilds at a minimum pace.

A saved tree is never older than the rows (M2): it records the boot that wrote it and is deleted in
the next run's first batch. A tree that missed a write would hide it from repair permanently
(riak_kv#473).

The scrub verifies a tree by building another from the rows that it reads (`verify`). The old one is
used until the new one is complete. A mismatch means corruption or a bug. It is counted as
`trees_wrong`, and the new tree is used.

Bucket summaries and conflict counts are saved after BOOT_KEY. Each names the root of its tree. A
tree that is loaded without them is used, and rebuilt to gain them. A summary has the root's bits
inverted, so that this release and 0.10.0, whose summaries lack bucket names, ignore each other's.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.read_ahead import ReadAhead
from dynamo.core.base.spaces import OBJECTS, TREES
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.base.store import Row
from dynamo.core.base.throttle import DEFAULT_BYTES_PER_S, RepairThrottle
from dynamo.core.base.turn import NEVER_MS
from dynamo.core.cluster import ring
from dynamo.core.rows.bucket_summary import BucketSummary
from dynamo.core.rows.conflict_counts import ConflictCounts, entry_of_record
from dynamo.core.rows.replica import Replica
from dynamo.core.rows.trees import MerkleTree, PartialTree
from dynamo.core.values.records import CHECKSUM_BYTES, encode_record, intact, tree_hash

# A slice takes about half a millisecond, so the thread often sleeps before the next. Otherwise the
# threads that carry requests would wait for a core. A slice is longer at startup, when no request
# can be waiting, and on a slow disk, where larger reads are more efficient.
SLICE_ROWS = 64
SLICE_BYTES = 1 << 20
LONG_SLICE_FACTOR = 6
# The minimum pace: the longest pause between slices at the default repair rate. It is longer while
# there are client requests, and up to BACKOFF_MAX times longer again while they are queuing. A
# lower repair rate lengthens it, and idle time is then not used.
SLICE_MS = 2
BUSY_SLICE_MS = 7
BACKOFF_MAX = 4.0
PARTITION_COST_ROWS = 16  # the fixed cost of starting a partition, in rows
PROBE_BYTES = 16 << 20  # of rows read at startup to find the empty partitions

BOOT_KEY = b"\xff\xff\xff"  # the boot that saved the trees; sorts after all partitions
CONFLICTS_PREFIX = BOOT_KEY + b"\xff\xff\xff"  # sorts after all bucket summaries
BOOT_BYTES = 8
PARTIAL = b"partial"  # follows the boot if some trees are missing
ROOT_BYTES = 8
INVERTED = (1 << 8 * ROOT_BYTES) - 1


def take_rows(scan: Iterable[Row], bytes_max: int) -> tuple[list[Row], int]:
    """Return the rows of a scan up to the one that reaches `bytes_max`, and their size."""
    rows, size = [], 0
    for row in scan:
        rows.append(row)
        size += len(row[0]) + len(row[1])
        if size >= bytes_max:
            break
    return rows, size


class TreeRebuilder:
    """Keeps a store's Merkle trees accurate across restarts."""

    def __init__(self, context: NodeContext) -> None:
        self._store = context.store
        self._partitions = context.config.partitions
        self.stats = context.stats
        self._throttle = context.component(RepairThrottle)
        self._replica = context.component(Replica)
        self._read_ahead = context.component(ReadAhead)
        self._trees = self._replica.trees
        self._ran_ms = 0
        self._urgent = False
        self._scrubbed: PartialTree | None = None  # the rebuild whose rows the scrub supplies
        whole = self._load()
        context.store.delete_range(TREES, b"", None)
        for partition in self._trees.roots():
            tree = self._trees.tree(partition)
            if tree.buckets is None or tree.conflicts is None:
                self._trees.start_rebuild(partition)
        if not whole:
            for partition in self._populated():
                if not self._trees.rows_of(partition):
                    self._trees.begin(partition)
            self._slice(0, LONG_SLICE_FACTOR * SLICE_ROWS)

    def _load(self) -> bool:
        """Load the trees saved by the previous run, and return whether that is all of them."""
        before = (self._replica.identity.boot - 1).to_bytes(BOOT_BYTES, "big")
        saved_by = None if self._store.unclean else self._store.get(TREES, BOOT_KEY)
        if saved_by not in (before, before + PARTIAL):
            return False
        packed = {}
        for name, record in self._store.scan(TREES, b"", BOOT_KEY):
            if not intact(name, record):
                return False
            packed[int.from_bytes(name, "big")] = record[CHECKSUM_BYTES:]
        self._trees.unpack(packed)
        self._load_summaries()
        self._trees.loaded = saved_by == before
        return self._trees.loaded

    def _load_summaries(self) -> None:
        """Load the bucket summaries and conflict counts of the loaded trees."""
        for tree, body in self._saved_parts(BOOT_KEY, CONFLICTS_PREFIX, INVERTED):
            tree.buckets = BucketSummary.unpack(body)
        for tree, body in self._saved_parts(CONFLICTS_PREFIX, None):
            tree.conflicts = ConflictCounts(body)

    def _saved_parts(
        self, prefix: bytes, end: bytes | None, mask: int = 0
    ) -> Iterator[tuple[MerkleTree, bytes]]:
        """Yield each loaded tree with what was saved for it under a prefix, if that is usable."""
        for name, record in self._store.scan(TREES, prefix + b"\0", end):
            tree = self._trees.tree(int.from_bytes(name[len(prefix) :], "big"))
            root, body = (tree.root ^ mask).to_bytes(ROOT_BYTES, "big"), record[CHECKSUM_BYTES:]
            if tree.rows and intact(name, record) and body.startswith(root):
                yield tree, body[ROOT_BYTES:]

    def _save_part(self, name: bytes, root: int, packed: bytes) -> None:
        body = root.to_bytes(ROOT_BYTES, "big") + packed
        self._store.put(TREES, name, encode_record(name, body))

    def save(self) -> None:
        """Save the trees under the current boot number. No row may change afterwards."""
        for partition, packed in self._trees.pack().items():
            name = partition.to_bytes(2, "big")
            self._store.put(TREES, name, encode_record(name, packed))
            tree = self._trees.tree(partition)
            if tree.buckets is not None and not tree.buckets.is_wrong:
                self._save_part(BOOT_KEY + name, tree.root ^ INVERTED, tree.buckets.pack())
            if tree.conflicts is not None:
                self._save_part(CONFLICTS_PREFIX + name, tree.root, tree.conflicts.pack())
        boot = self._replica.identity.boot.to_bytes(BOOT_BYTES, "big")
        self._store.put(TREES, BOOT_KEY, boot + PARTIAL if self._trees.unknown else boot)

    def _populated(self) -> list[int]:
        """Return the partitions that may have rows, using one seek for each up to PROBE_BYTES."""
        partition_ids: list[int] = []
        start, size = b"", 0
        while row := next(iter(self._store.scan(OBJECTS, start, None, 1)), None):
            partition_ids.append(partition_of_storage_key(row[0]))
            start = ring.partition_range(partition_ids[-1])[1]
            size += len(row[1])
            if size >= PROBE_BYTES:
                return [*partition_ids, *range(partition_ids[-1] + 1, self._partitions)]
        return partition_ids

    def run(self, now_ms: int, is_missed: Callable[[], bool]) -> None:
        """Rebuild the next slice if it is due.

        `is_missed` says whether reads depend on the rebuild, as after a power failure. If so, it
        does not back off for waiting clients.
        """
        if self._next_partition() is None:
            return
        self._urgent = is_missed()
        if now_ms >= self.next_due_ms():
            self._slice(now_ms, SLICE_ROWS * (LONG_SLICE_FACTOR if self._read_ahead.is_slow else 1))

    def _next_partition(self) -> int | None:
        """Return the partition to read next. Unknown trees go first: anti-entropy needs them."""
        rebuilding = self._trees.rebuilding
        for partition in self._trees.unknown or rebuilding:
            if rebuilding[partition] is not self._scrubbed:
                return partition
        return None

    def _slice(self, now_ms: int, rows_max: int) -> None:
        """Add up to `rows_max` rows of the next partitions to their new trees."""
        rows_left, bytes_left = rows_max, SLICE_BYTES
        while rows_left > 0 and bytes_left > 0:
            if self._replica.has_lost_rows:  # record the loss before its tree counts it
                self._replica.handle_lost_rows()
            if (partition := self._next_partition()) is None:
                return
            rebuild, end = self._trees.rebuilding[partition], ring.partition_range(partition)[1]
            limit = self._read_ahead.rows("trees", OBJECTS, [(rebuild.at, end)], rows_left)
            if not limit:
                return
            self._ran_ms = now_ms
            rows, size = take_rows(self._store.scan(OBJECTS, rebuild.at, end, limit), bytes_left)
            # If the scan has found lost rows, the rebuild has started again.
            if self._trees.rebuilding.get(partition) is rebuild:
                self._add_rows(partition, rows, len(rows) < limit and size < bytes_left)
            rows_left -= len(rows) + PARTITION_COST_ROWS
            bytes_left -= size

    def verify(self, partition: int, rows: list[Row], is_first: bool, is_last: bool) -> None:
        """Add the next rows that the scrub has read in this step to a partition's new tree.

        If the scrub cannot supply all of its rows, as after a restart within the partition, they
        are read again after the last one.
        """
        rebuilding = self._trees.rebuilding
        if is_first and partition not in rebuilding:
            self._trees.start_rebuild(partition)
            self._scrubbed = rebuilding[partition]
        if partition not in rebuilding:
            if is_last:
                self._trees.start_rebuild(partition)
        elif rebuilding[partition] is self._scrubbed:
            self._add_rows(partition, rows, is_last)

    def _add_rows(self, partition: int, rows: list[Row], is_last: bool) -> None:
        """Add a partition's next rows to its new tree, which is complete after the last."""
        conflicts = self._trees.rebuilding[partition].tree.conflicts
        assert conflicts is not None, "only a loaded tree lacks its counts"
        for storage_key, record in rows:
            if entry := entry_of_record(storage_key, record):
                conflicts.replace(0, entry)
        checksums = ((storage_key, tree_hash(record)) for storage_key, record in rows)
        at = b"" if is_last else rows[-1][0] + b"\0"
        if self._trees.rebuild_slice(partition, checksums, at) is False:
            self.stats["trees_wrong"] += 1

    def next_due_ms(self) -> int:
        """Return when `run` is next due."""
        if self._next_partition() is None:
            return NEVER_MS
        throttle = self._throttle
        pause_ms, slower = SLICE_MS, min(throttle.backoff, BACKOFF_MAX)
        if not self._urgent:
            if throttle.is_busy(self._ran_ms):  # then or since
                pause_ms = BUSY_SLICE_MS
            slower *= DEFAULT_BYTES_PER_S / throttle.rate
        due_ms = self._ran_ms + int(pause_ms * slower)
        if self._urgent or throttle.rate >= DEFAULT_BYTES_PER_S:
            due_ms = min(due_ms, throttle.idle_at_ms())
        return max(due_ms, self._ran_ms + 1)
