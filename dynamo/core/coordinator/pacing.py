"""Paces writes to large CRDTs, so that they cannot delay requests for other keys for long.

An update of a few bytes rewrites and replicates the whole value. A burst of such updates would pass
admission control and then occupy a single step for seconds. They therefore share a window of
WINDOW_BYTES, and the rest wait in order. A write leaves the window when its client gets the
response, and never in the step that started it.

Two more rules apply from HEAVY_BYTES, where a single write is slow enough to affect other requests:

  * After a write that others were waiting for, the window stays closed for as long as the write
    took. That leaves half of the time for other keys, however slow the machine or its replicas are.
  * A client's retry is rejected unless this is the first replica that is up. That node is probably
    still working on the write. Repeating it here would keep all replicas busy, and create a sibling
    that doubles the size of the row.

A waiting request has not been started, so waiting is equivalent to a network delay, and a rejection
guarantees that this attempt was not applied. Replication and merges are never paced.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.coordinator.local_copy import LocalCopy
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import Client, Operation, Operations, Rejected
from dynamo.core.coordinator.routing import Routing

# Costs are in bytes of stored value. Cheaper writes start immediately.
PACED_BYTES_MIN = 16 << 10
WINDOW_BYTES = 512 << 10
HEAVY_BYTES = 1 << 20
# A write that cannot reach its quorum gives up its place in the window after this time.
HOLD_MS_MAX = 600
# The request itself is processed element by element, which is much slower than copying.
REQUEST_WEIGHT = 8
# The queue may use this fraction of the node's limits for pending operations.
QUEUE_SHARE = 16


class QueuedWrite(Operation):
    """A write waiting for the window. It is polled through the timers of the operation table."""

    __slots__ = ("cost", "pacer", "start")

    def __init__(self, pacer: CrdtPacer, start: Callable[[], None], cost: int, *args: Any) -> None:
        super().__init__(*args)
        self.pacer = pacer
        self.start = start
        self.cost = cost

    def on_timeout(self, now_ms: int) -> int:
        self.pacer.advance()
        return now_ms + 1

    def on_deadline(self) -> None:
        self.pacer.reject(self)


class CrdtPacer:
    """The window and the queue of one node."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._me = context.name
        self._turn = context.turn
        self._stats = context.stats
        self._table = context.component(OwnershipTable)
        self._detector = context.component(FailureDetector)
        self._routing = context.component(Routing)
        self._operations = context.component(Operations)
        self._replies = context.component(Replies)
        self._copy = context.component(LocalCopy)
        self._queue: dict[QueuedWrite, None] = {}
        self._queue_bytes = 0
        self._started: list[tuple[int, int, int]] = []  # operation number, cost, start time
        self._closed_until_ms = 0
        self._used = 0
        self._step = -1
        self._sizes: dict[bytes, int] = {}  # of the rows read in this step

    def submit(
        self, client: Client, request: m.Put, deadline_ms: int, start: Callable[[], None]
    ) -> None:
        """Call `start` now or in a later step, or reject the write with OVERLOADED."""
        self.advance()
        key, size, now_ms = request.key, len(request.value), self._turn.now_ms
        storage_key = ring.storage_key(key, self._table.partitions)
        partition = partition_of_storage_key(storage_key)
        if storage_key not in self._sizes:
            self._sizes[storage_key] = len(
                self._copy.obj(storage_key, self._me in self._table.writers(partition))
            )
        cost = self._sizes[storage_key] + REQUEST_WEIGHT * size
        if cost < PACED_BYTES_MIN:
            start()
        elif self._sizes[storage_key] >= HEAVY_BYTES and self._is_redundant(
            client, request, partition
        ):
            text = "leaves this update of a large CRDT to the first replica"
            self._replies.reply(client, self._overloaded(request.req, text))
        elif self._is_open():
            self._run(start, cost)
        else:
            # Give up early enough for the write to finish, or for the rejection to arrive.
            until_ms = deadline_ms - (deadline_ms - now_ms) // 4
            ownership = self._table.ownerships[partition]
            fields = (client, request.req, key, storage_key, ownership, until_ms)
            queued = QueuedWrite(self, start, cost, *fields)
            queued.size, queued.reader = size, None
            self._enqueue(queued)

    def advance(self) -> None:
        """Once per step, release finished writes and start waiting ones."""
        if self._step == self._turn.step:
            return
        self._step = self._turn.step
        self._sizes.clear()
        if not (self._started or self._queue):
            self._used = 0
            return
        now_ms = self._turn.now_ms
        started, self._started = self._started, []
        for req, cost, began_ms in started:
            write = self._operations.find(req)
            if write is not None and not write.done and now_ms - began_ms < HOLD_MS_MAX:
                self._started.append((req, cost, began_ms))
            elif cost >= HEAVY_BYTES and self._queue:
                self._closed_until_ms = now_ms + min(now_ms - began_ms, HOLD_MS_MAX)
        self._used = sum([cost for _, cost, _ in self._started])
        while self._queue and self._is_open():
            op = next(iter(self._queue))
            if op.deadline_ms <= now_ms:
                self.reject(op)
            else:
                self._dequeue(op)
                self._run(op.start, op.cost)

    def reject(self, op: QueuedWrite) -> None:
        """Drop a waiting write and tell its client."""
        self._dequeue(op)
        text = "has too many updates to large CRDTs queued: batch them"
        self._replies.fail(op, self._overloaded(op.client_req, text))

    def _overloaded(self, req: int, text: str) -> m.Failed:
        self._stats["overloaded"] += 1
        return Rejected(m.OVERLOADED, f"{self._me} {text}").response(req)

    def _is_open(self) -> bool:
        return self._used < WINDOW_BYTES and self._turn.now_ms >= self._closed_until_ms

    def _is_redundant(self, client: Client, request: m.Put, partition: int) -> bool:
        if not request.attempt or isinstance(client, tuple):  # a first try, or forwarded by a node
            return False
        owners = self._table.local(partition).readers
        if self._me not in owners:
            return False
        return self._detector.any_up(self._routing.preferred_to_self(owners))

    def _run(self, start: Callable[[], None], cost: int) -> None:
        pending = self._operations.pending
        before = len(pending)
        self._used += cost
        start()
        if len(pending) > before:  # the write is in flight, as the newest operation
            self._started.append((next(reversed(pending)), cost, self._turn.now_ms))

    def _enqueue(self, op: QueuedWrite) -> None:
        full = (
            len(self._queue) * QUEUE_SHARE >= self._config.pending_ops_max
            or self._queue_bytes * QUEUE_SHARE >= self._config.pending_bytes_max
        )
        self._queue[op] = None
        self._queue_bytes += op.size
        if full:
            self.reject(op)
        else:
            self._operations.add(op, self._turn.now_ms + 1)

    def _dequeue(self, op: QueuedWrite) -> None:
        del self._queue[op]
        self._queue_bytes -= op.size
        self._operations.close(op)
