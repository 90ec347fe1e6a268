"""A timer queue for operations, with lazy deletion.

Most operations finish long before their timer, so entries are never removed early: `Op.due_ms`
distinguishes live entries from stale ones. The heap holds distinct milliseconds rather than
operations, so adding a timer usually costs one dictionary lookup.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import heappop, heappush

from dynamo.client.protocol.op import Op

NEVER_MS = 1 << 60


class TimerQueue:
    """Operations by the millisecond in which they are due."""

    __slots__ = ("_buckets", "_heap")

    def __init__(self) -> None:
        self._buckets: dict[int, list[Op]] = {}
        self._heap: list[int] = []

    def add(self, op: Op, due_ms: int) -> None:
        """Replace the operation's timer. It is never later than the deadline."""
        if due_ms > op.deadline_ms:
            due_ms = op.deadline_ms
        op.due_ms = due_ms
        bucket = self._buckets.get(due_ms)
        if bucket is None:
            self._buckets[due_ms] = [op]
            heappush(self._heap, due_ms)
        else:
            bucket.append(op)

    def bucket(self, due_ms: int) -> list[Op]:
        """The list for adding several operations with this `due_ms`. Use it at once."""
        bucket = self._buckets.get(due_ms)
        if bucket is None:
            bucket = self._buckets[due_ms] = []
            heappush(self._heap, due_ms)
        return bucket

    def next_ms(self) -> int:
        """When the next live operation is due."""
        heap, buckets = self._heap, self._buckets
        while heap:
            due_ms = heap[0]
            bucket = buckets[due_ms]
            while bucket and (bucket[-1].done or bucket[-1].due_ms != due_ms):
                bucket.pop()
            if bucket:
                return due_ms
            del buckets[heappop(heap)]
        return NEVER_MS

    def due(self, now_ms: int) -> Iterable[Op]:
        """The operations that are due, in order. The caller may add others while iterating."""
        return self._take(now_ms) if self._heap and self._heap[0] <= now_ms else ()

    def _take(self, now_ms: int) -> Iterator[Op]:
        heap = self._heap
        while heap and heap[0] <= now_ms:
            due_ms = heappop(heap)
            for op in self._buckets.pop(due_ms):
                if not op.done and op.due_ms == due_ms:
                    yield op
