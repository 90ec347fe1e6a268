"""Saves, loads and rebuilds Merkle trees.

Trees are held in memory, saved on clean shutdown and loaded at startup. After a crash, they are
rebuilt SLICE_ROWS at a time while the node serves. A partition is not compared until its tree is
complete (M3).

A saved tree is never older than the rows (M2): it records the boot that wrote it and is deleted in
the next run's first batch. A tree that missed a write would hide it from repair permanently
(riak_kv#473).

`MerkleTrees.start_rebuild` verifies a tree in the same way, using the old one until the new one is
complete. A mismatch means corruption or a bug. It is counted as `trees_wrong`, and the new tree is
used.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import OBJECTS, TREES
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.base.throttle import DEFAULT_BYTES_PER_S, RepairThrottle
from dynamo.core.base.turn import NEVER_MS
from dynamo.core.cluster import ring
from dynamo.core.rows.replica import Replica
from dynamo.core.values.records import CHECKSUM_BYTES, encode_record, intact, tree_hash

# Rows per rebuild slice, and the pause between slices at the default repair rate. Lowering that
# rate slows rebuilds too. The pause is longer while there are client requests, and up to
# BACKOFF_MAX times longer again while they are queuing. Five nodes that share two cores and all
# rebuild lose 5 to 7% of their throughput (`python -m bench reunion`).
SLICE_ROWS = 350
SLICE_MS = 10
BUSY_SLICE_MS = 40
BACKOFF_MAX = 4.0
PARTITION_COST_ROWS = 16  # the fixed cost of starting a partition, in rows

BOOT_KEY = b"\xff\xff\xff"  # the boot that saved the trees; sorts after all partitions
BOOT_BYTES = 8


class TreeRebuilder:
    """Keeps a store's Merkle trees accurate across restarts."""

    def __init__(self, context: NodeContext) -> None:
        self._store = context.store
        self.stats = context.stats
        self._throttle = context.component(RepairThrottle)
        self._replica = context.component(Replica)
        self._trees = self._replica.trees
        self._ran_ms = self._pause_ms = 0
        self._urgent = False
        whole = self._load()
        context.store.delete_range(TREES, b"", None)
        if not whole:
            for partition in self._populated():
                self._trees.begin(partition)
            self.run(0, lambda: False)

    def _load(self) -> bool:
        """Load the trees saved by the previous run, and return whether they are usable."""
        before = (self._replica.identity.boot - 1).to_bytes(BOOT_BYTES, "big")
        if self._store.unclean or self._store.get(TREES, BOOT_KEY) != before:
            return False
        packed = {}
        for name, record in self._store.scan(TREES, b"", BOOT_KEY):
            if not intact(name, record):
                return False
            packed[int.from_bytes(name, "big")] = record[CHECKSUM_BYTES:]
        self._trees.unpack(packed)
        return True

    def save(self) -> None:
        """Save the trees under the current boot number. No row may change afterwards."""
        if self._trees.unknown:
            return
        for partition, packed in self._trees.pack().items():
            name = partition.to_bytes(2, "big")
            self._store.put(TREES, name, encode_record(name, packed))
        self._store.put(TREES, BOOT_KEY, self._replica.identity.boot.to_bytes(BOOT_BYTES, "big"))

    def _populated(self) -> list[int]:
        """Return the partitions that have rows, using one seek for each."""
        partition_ids: list[int] = []
        start = b""
        while row := next(iter(self._store.scan(OBJECTS, start, None, 1)), None):
            partition_ids.append(partition_of_storage_key(row[0]))
            start = ring.partition_range(partition_ids[-1])[1]
        return partition_ids

    def run(self, now_ms: int, is_missed: Callable[[], bool]) -> None:
        """Rebuild the next slice if it is due.

        `is_missed` says whether reads depend on the rebuild, as after a power failure. If so, it
        does not back off for waiting clients.
        """
        rebuilding = self._trees.rebuilding
        self._urgent = urgent = bool(rebuilding) and is_missed()
        if not rebuilding or now_ms < self.next_due_ms():
            return
        self._ran_ms = now_ms
        spare = self._throttle.is_busy(now_ms) and not urgent
        self._pause_ms = BUSY_SLICE_MS if spare else SLICE_MS
        left = SLICE_ROWS
        while rebuilding and left > 0:
            partition = next(iter(rebuilding))
            left -= self._slice(partition, left, now_ms) + PARTITION_COST_ROWS

    def _slice(self, partition: int, rows_max: int, now_ms: int) -> int:
        rebuild, end = self._trees.rebuilding[partition], ring.partition_range(partition)[1]
        rows = list(self._store.scan(OBJECTS, rebuild.at, end, rows_max))
        if self._trees.rebuilding.get(partition) is not rebuild:
            return len(rows)  # the scan found lost rows, which restarted the rebuild
        at = rows[-1][0] + b"\0" if len(rows) == rows_max else b""
        if (
            self._trees.rebuild_slice(
                partition, ((storage_key, tree_hash(record)) for storage_key, record in rows), at
            )
            is False
        ):
            self.stats["trees_wrong"] += 1
        return len(rows)

    def next_due_ms(self) -> int:
        """Return when `run` is next due."""
        if not self._trees.rebuilding:
            return NEVER_MS
        throttle = self._throttle
        slower = min(throttle.backoff, BACKOFF_MAX)
        if not self._urgent:
            slower *= DEFAULT_BYTES_PER_S / throttle.rate
        return self._ran_ms + int(self._pause_ms * slower)
