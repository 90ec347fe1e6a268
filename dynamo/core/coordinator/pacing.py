"""Paces writes to large CRDTs, so that they cannot delay requests for other keys for long.

An update of a few bytes rewrites and replicates the whole value. A burst of such updates would pass
admission control and then occupy a single step for seconds. They therefore share a window of
WINDOW_BYTES, and the rest wait in order. A write leaves the window when its client gets the
response, or after the replica timeout, and never in the step that started it.

A waiting request has not been started, so waiting is equivalent to a network delay, and a rejection
guarantees that this attempt was not applied. Replication and merges are never paced.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.cluster import ring
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.coordinator.local_copy import LocalCopy
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import Client, Operation, Operations

# Costs are in bytes of stored value. Cheaper writes start immediately.
PACED_BYTES_MIN = 16 << 10
WINDOW_BYTES = 512 << 10
# The request itself is processed element by element, which is much slower than copying.
REQUEST_WEIGHT = 8
# The queue may use this fraction of the node's limits for pending operations.
QUEUE_SHARE = 16


class Queued(Operation):
    """A write waiting for the window. It is polled through the timers of the operation table."""

    __slots__ = ("cost", "pacer", "start")

    def __init__(self, pacer: Pacer, start: Callable[[], None], cost: int, *args: Any) -> None:
        super().__init__(*args)
        self.pacer = pacer
        self.start = start
        self.cost = cost

    def silent(self, now_ms: int) -> int:
        self.pacer.advance()
        return now_ms + 1

    def expired(self) -> None:
        self.pacer.reject(self)


class Pacer:
    """The window and the queue of one node."""

    def __init__(
        self,
        config: Config,
        cluster: ClusterState,
        me: str,
        operations: Operations,
        replies: Replies,
        copy: LocalCopy,
    ) -> None:
        self._config = config
        self._table = cluster.table
        self._turn = cluster.turn
        self._stats = cluster.stats
        self._me = me
        self._operations = operations
        self._replies = replies
        self._copy = copy
        self._queue: dict[Queued, None] = {}
        self._queue_bytes = 0
        self._started: list[tuple[int, int, int]] = []  # operation number, cost, release time
        self._used = 0
        self._step = -1
        self._sizes: dict[bytes, int] = {}  # of the rows read in this step

    def submit(
        self, client: Client, asked: m.Put, deadline_ms: int, start: Callable[[], None]
    ) -> None:
        """Call `start` now or in a later step, or reject the write with OVERLOADED."""
        self.advance()
        key, size, now_ms = asked.key, len(asked.value), self._turn.now_ms
        skey = ring.storage_key(key, self._table.partitions)
        arc = ring.arc_of(key, self._table.partitions)
        if skey not in self._sizes:
            self._sizes[skey] = len(self._copy.obj(skey, self._me in self._table.writers(arc)))
        cost = self._sizes[skey] + REQUEST_WEIGHT * size
        if cost < PACED_BYTES_MIN:
            start()
        elif self._used < WINDOW_BYTES:
            self._run(start, cost)
        else:
            # Give up early enough for the write to finish, or for the rejection to arrive.
            until_ms = deadline_ms - (deadline_ms - now_ms) // 4
            register = self._table.registers[arc]
            fields = (client, asked.req, key, skey, register, (), until_ms, 0, size)
            self._enqueue(Queued(self, start, cost, *fields))

    def advance(self) -> None:
        """Once per step, release finished writes and start waiting ones."""
        if self._step == self._turn.step:
            return
        self._step = self._turn.step
        self._sizes.clear()
        pending, now_ms = self._operations.pending, self._turn.now_ms
        self._started = [
            (req, cost, until_ms)
            for req, cost, until_ms in self._started
            if req in pending and not pending[req].done and now_ms < until_ms
        ]
        self._used = sum([cost for _, cost, _ in self._started])
        while self._queue and self._used < WINDOW_BYTES:
            op = next(iter(self._queue))
            if op.deadline_ms <= now_ms:
                self.reject(op)
            else:
                self._dequeue(op)
                self._run(op.start, op.cost)

    def reject(self, op: Queued) -> None:
        """Drop a waiting write and tell its client."""
        self._dequeue(op)
        self._stats["overloaded"] += 1
        text = f"{self._me} has too many updates to large CRDTs queued: slow down, or batch them"
        self._replies.fail(op.client, op.creq, m.OVERLOADED, text)

    def _run(self, start: Callable[[], None], cost: int) -> None:
        pending = self._operations.pending
        before = len(pending)
        self._used += cost
        start()
        if len(pending) > before:  # the write is in flight, as the newest operation
            until_ms = self._turn.now_ms + self._config.replica_timeout_ms
            self._started.append((next(reversed(pending)), cost, until_ms))

    def _enqueue(self, op: Queued) -> None:
        full = (
            len(self._queue) * QUEUE_SHARE >= self._config.pending_ops_max
            or self._queue_bytes * QUEUE_SHARE >= self._config.pending_bytes_max
        )
        self._queue[op] = None
        self._queue_bytes += op.size
        if full:
            self.reject(op)
        else:
            self._operations.enter(op, self._turn.now_ms + 1)

    def _dequeue(self, op: Queued) -> None:
        del self._queue[op]
        self._queue_bytes -= op.size
        self._operations.close(op)
