"""What a node keeps in memory about the hints for one target. Its size is independent of theirs.

It has a count per partition, and a short queue of the keys to deliver next. A key that does not fit
in the queue only marks its partition, whose hints are read from disk when the queue has room.
"""

from __future__ import annotations

from dynamo.core.base.storage_keys import partition_of_storage_key

QUEUE_MAX = 1_024


class HintIndex:
    """The pending hints of one target. Each is queued, in flight, or in an `unlisted` range."""

    __slots__ = ("bytes", "count", "oldest_ms", "partitions", "queue", "unlisted")

    def __init__(self, oldest_ms: int) -> None:
        self.count = self.bytes = 0
        self.oldest_ms = oldest_ms  # a lower bound on the wall-clock time of the oldest hint
        self.partitions: dict[int, tuple[int, int]] = {}  # partition -> count, bytes
        self.queue: dict[bytes, None] = {}
        self.unlisted: dict[int, bytes] = {}  # partition -> the storage key to continue from

    def add(self, partition: int, count: int, size: int) -> None:
        """Count hints, or discount them with negative numbers."""
        self.count += count
        self.bytes += size
        before, size_before = self.partitions.get(partition, (0, 0))
        if before + count:
            self.partitions[partition] = before + count, size_before + size
        else:
            self.partitions.pop(partition, None)
            self.unlisted.pop(partition, None)

    def enqueue(self, storage_key: bytes) -> None:
        """Schedule the delivery of a hint."""
        if len(self.queue) < QUEUE_MAX:
            self.queue[storage_key] = None
        elif storage_key not in self.queue:
            self.postpone(storage_key)

    def postpone(self, storage_key: bytes) -> None:
        """Leave a hint to be found on disk."""
        partition = partition_of_storage_key(storage_key)
        if partition in self.partitions:
            self.unlisted[partition] = min(storage_key, self.unlisted.get(partition, storage_key))
