"""Serves direct reads with less work than the general path in `dispatch`.

An idle node serves one between two steps. Within a step, consecutive reads share one admission
check. A read that needs anything else, including an error, is left to the general path.
"""

from __future__ import annotations

from typing import cast

from dynamo.core.base import messages as m
from dynamo.core.base.messages import Inbox, Malformed
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.sync_queue import SyncQueue
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.ring import storage_key
from dynamo.core.coordinator.dispatch import Dispatch
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import Rejected
from dynamo.core.coordinator.serving import Serving
from dynamo.core.rows.replica import Replica


class ReadShortcuts:
    """Returns the responses that `Dispatch.on_request` would send to direct reads."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._turn = context.turn
        self._trust = context.trust
        self._budget = context.budget
        self._syncs = context.component(SyncQueue)
        self._cluster = context.component(ClusterState)
        self._replica = context.component(Replica)
        self._detector = context.component(FailureDetector)
        self._replies = context.component(Replies)
        self._serving = context.component(Serving)
        self._dispatch = context.component(Dispatch)

    def between_steps(
        self, now_ms: int, request: m.Get, sent_at_ms: int, wall_ms: int = 0
    ) -> m.GetOk | None:
        """Return the response to a client's direct read, or None if it needs a step.

        This skips the timers and the commit, so call it only before `Node.next_due_ms`.
        """
        replica, turn = self._replica, self._turn
        if not request.flags & m.DIRECT or replica.has_lost_rows or self._trust.claims_only:
            return None
        if self._detector.lacks_clock:
            return None
        unsynced = self._syncs.unsynced_keys
        if unsynced and storage_key(request.key, self._config.partitions) in unsynced:
            return None  # N1
        turn.now_ms, turn.wall_ms = now_ms, self._detector.ring_time(now_ms, wall_ms)
        if self._dispatch.refusal(self._config.deadline_ms(sent_at_ms, request.timeout_ms)):
            return None
        response = self._read(request)
        if response is None or replica.has_lost_rows:
            return None
        self._dispatch.record_queue_delay(now_ms - sent_at_ms, now_ms)
        return response

    def serve_consecutive(self, inbox: Inbox, start: int, first: m.Get) -> int:
        """Respond to `first`, at `inbox[start]`, and to the reads after it. Return their number."""
        replies, budget, turn = self._replies, self._budget, self._turn
        oldest_ms, timeout_ms = inbox[start][2], first.timeout_ms
        if self._dispatch.refusal(self._config.deadline_ms(oldest_ms, timeout_ms)):
            return 0
        for at in range(start, len(inbox)):
            client, request, sent_at_ms = inbox[at]
            if type(request) is not m.Get or type(client) is not bytes:
                return at - start
            if sent_at_ms < oldest_ms or request.timeout_ms < timeout_ms:
                return at - start  # it may have expired, or has a longer queuing delay to record
            if turn.offers_inbox or budget.bytes_held >= budget.ample_bytes:
                return at - start  # earlier reads have waited for the disk, or were large
            if not request.flags & m.DIRECT or (response := self._read(request, client)) is None:
                return at - start
            replies.reply(client, response, turn.step, request.key)  # N1
        return len(inbox) - start

    def _read(self, request: m.Get, client: bytes = b"") -> m.GetOk | None:
        """Validate and serve a read that has been admitted. `client` is given during a step."""
        try:
            self._dispatch.check_key(request.key)
            if self._cluster.properties:
                request = cast(m.Get, self._dispatch.with_bucket_defaults(request, forwarded=False))
            return self._serving.direct_read(request, client)
        except Rejected, Malformed:
            return None
