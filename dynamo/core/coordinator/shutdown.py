"""Hands a draining node's keys over to the next replica, so that no overwrite becomes a sibling.

A rejected client sends its put to the next replica, which must have every earlier write by then.
A draining node therefore stores no further overwrite, not even one that was waiting for a
reservation. It delays its rejections of puts until the other replicas have what it has stored, for
at most `replica_timeout_ms`. `failback` covers the node's return.
"""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.coordinator.failback import Failback
from dynamo.core.coordinator.put_state import REPLICATE, PutOperation
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import Client, Operation, Operations
from dynamo.core.coordinator.reservations import Reservations


class Shutdown:
    """The puts that a draining node has yet to reject. `Node` runs it in every step of a drain."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._me = context.name
        self._turn = context.turn
        self._stats = context.stats
        self._cluster = context.component(ClusterState)
        self._detector = context.component(FailureDetector)
        self._operations = context.component(Operations)
        self._replies = context.component(Replies)
        self._reservations = context.component(Reservations)
        self._failback = context.component(Failback)
        self.delayed: list[tuple[Client, int]] = []  # each put's client and request number
        self._due_ms = 0
        # The longest time that a stop waits for `is_complete`.
        self.timeout_ms = 2 * context.config.replica_timeout_ms

    def reject(self, client: Client, client_req: int) -> None:
        """Reject a put that has had no effect, in this step or a later one."""
        if not self.delayed:
            self._due_ms = self._turn.now_ms + self._config.replica_timeout_ms
        self.delayed.append((client, client_req))

    def run(self) -> None:
        """End all reservations, and send the rejections that are due."""
        self._reservations.release_all()
        if not self.delayed:
            return
        is_full = len(self.delayed) >= self._config.pending_ops_max
        if self._turn.now_ms < self._due_ms and not is_full and self._is_replicating():
            return
        code, text = self._cluster.closed or (m.NOT_READY, f"{self._me} was being drained")
        self._stats["refused"] += len(self.delayed)
        for client, client_req in self.delayed:
            self._replies.reject(client, client_req, code, text)
        self.delayed.clear()

    def _is_replicating(self) -> bool:
        """Whether a replica of the local site is up and has not acknowledged a stored put."""
        return any(
            isinstance(op, PutOperation)
            and op.phase == REPLICATE
            and self._detector.any_up(x for x in op.awaited if x in op.replication.outstanding)
            for op in self._operations.individual()
        )

    def is_complete(self, now_ms: int) -> bool:
        """Whether the node can stop without leaving a put unanswered, or without its hints."""
        if self.delayed or now_ms < self._failback.forwards_until_ms or self._is_replicating():
            return False
        return all(op.done and not _awaits_other_site(op) for op in self._operations.individual())


def _awaits_other_site(op: Operation) -> bool:
    """Whether a replica in another site has neither acknowledged a put nor got a hint for it."""
    if not isinstance(op, PutOperation) or op.phase != REPLICATE:
        return False
    return any(name in op.replication.outstanding for name in op.local.remote)
