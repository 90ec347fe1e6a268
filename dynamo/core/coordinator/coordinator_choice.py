"""Decides whether this replica coordinates a put, or leaves it to another replica.

Two coordinators of one key lose the increments of edits, turn overwrites into siblings, and let two
conditional writes succeed. All nodes therefore use one order, `Routing.coordinators`, and the first
replica in it that is up coordinates. Clients follow that order, but may have an older view:

    this replica                          the put                       outcome
    is first                              any                           coordinated
    is an outlier, or was until recently  forwarded by a node           rejected
    is an outlier                         its client can use another    rejected
    is an outlier, or was until recently  any other                     forwarded
    is not first for another reason       an edit, or sent here         forwarded
                                          because the primary was slow
                                          or not connected yet
                                          any other                     coordinated

The last row covers `via=`, and senders that could not reach the first replica. Puts that do not
depend on the current value, such as CRDT updates, are never forwarded by a replica.

An outlier leaves its keys before its peers announce it, and takes them back only after they have
stopped (see `outliers`). Its own decision is thus the only moment at which the coordinator changes.
`shutdown` and `failback` cover a restart.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.coordinator.failback import Failback
from dynamo.core.coordinator.forwarding import Forwarding, needs_one_coordinator
from dynamo.core.coordinator.id_lookup import IdLookup
from dynamo.core.coordinator.put_state import PutOperation
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import Operations, Rejected
from dynamo.core.coordinator.routing import Routing
from dynamo.core.coordinator.shutdown import Shutdown


class CoordinatorChoice:
    """Passes puts to other replicas, and to `take_back` if none of them accepts."""

    def __init__(
        self, context: NodeContext, lookup: IdLookup, take_back: Callable[[PutOperation, int], None]
    ) -> None:
        self._me = context.name
        self._turn = context.turn
        self._stats = context.stats
        self._cluster = context.component(ClusterState)
        self._detector = context.component(FailureDetector)
        self._routing = context.component(Routing)
        self._operations = context.component(Operations)
        self._replies = context.component(Replies)
        self._forwarding = context.component(Forwarding)
        self._failback = context.component(Failback)
        self._shutdown = context.component(Shutdown)
        self._lookup = lookup
        self._take_back = take_back

    def keeps_own_keys(self) -> bool:
        """Whether this node is sure to coordinate the keys whose primary it is."""
        detector = self._detector
        return not (self._routing.is_avoided or self._me in detector.outliers or detector.one_way)

    def leaves(self, op: PutOperation) -> bool:
        """Reject or forward a new put that another replica coordinates. Return whether it was."""
        request = op.request
        if self._routing.is_avoided:
            return self._leaves_as_outlier(op)
        is_substituted = request.routing == m.SUBSTITUTE and op.intent.action.must_cover_row
        if not (is_substituted or request.flags & (m.EDIT | m.WITH_EDITS)):
            return False
        if type(op.client) is tuple or not needs_one_coordinator(request) or self._is_first(op):
            return False
        self.forward(op)
        return True

    def hands_over(self, op: PutOperation) -> bool:
        """Like `leaves`, just before the put is stored. It may have waited since it arrived."""
        now_ms = self._turn.now_ms
        is_overwrite = op.intent.action.must_cover_row
        if self._cluster.draining and is_overwrite and not op.maybe_applied:
            self._operations.close(op)
            self._shutdown.reject(op.client, op.client_req)
            return True
        if self._routing.is_avoided:
            return op.is_owner and not op.was_forwarded and self._leaves_as_outlier(op)
        return now_ms < self._failback.until_ms and is_overwrite and self._fails_back(op)

    def forward(self, op: PutOperation, primary: str = "") -> None:
        """Forward a put. `primary` is the restarted replica that has agreed to coordinate it."""
        self._operations.close(op)
        op.was_forwarded = True
        fallback = partial(self._on_not_accepted, op, primary)
        self._forwarding.forward(
            op.client, op.request, op.storage_key, op.deadline_ms, op.ownership, fallback
        )

    def _on_not_accepted(self, op: PutOperation, primary: str, attempt: int) -> None:
        self._failback.cancel(primary)
        self._take_back(op, attempt)

    def _is_first(self, op: PutOperation) -> bool:
        return not self._detector.any_up(self._routing.preferred_to_self(op.local.readers))

    def _leaves_as_outlier(self, op: PutOperation) -> bool:
        if self._is_first(op):
            return False
        is_ordered = needs_one_coordinator(op.request)
        is_redirected = op.request.routing and self._me in self._detector.outliers
        if is_redirected or (is_ordered and type(op.client) is tuple):
            self._stats["puts_redirected"] += 1
            self._stats["refused"] += 1
            why = Rejected(m.NOT_READY, f"{self._me} is slow, and leaves puts to other replicas")
            self._replies.fail(op, why.response(op.client_req))
            return True
        if is_ordered:
            self.forward(op)
        return is_ordered

    def _fails_back(self, op: PutOperation) -> bool:
        """Leave an overwrite to a restarted primary, after asking whether it is still serving."""
        primary = self._failback.returning_primary(op) if op.is_owner else ""
        if not primary or op.last_write_wins:
            return False
        if op.accepted_by is None:
            op.accepted_by = ""
            self._lookup.ask(op, [primary], 1)
        elif op.accepted_by == primary:
            self._stats["failbacks"] += 1
            self.forward(op, primary)
        else:
            self._failback.cancel(primary)
            return False
        return True
