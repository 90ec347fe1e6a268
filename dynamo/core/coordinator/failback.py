"""Keeps one coordinator for the overwrites of a key while clients return to a restarted node.

Clients reconnect to a restarted primary one by one. Meanwhile its rows are stale, and the other
clients still use the replica that substituted for it. Overwrites on both nodes would be siblings.
For `FAILBACK_MS` after a restart, a primary a and its substitute b therefore do this:

    client -> a  PUT
    a -> b       ASK_ID      with `failback_ms`: b stores no overwrite itself for that long
    b -> a       ID_IS       b's row, so that a replaces the current value

    client -> b  PUT
    b -> a       ASK_ID      is a still serving?
    b -> a       FORWARD     if so; otherwise b coordinates again

b asks first because the outcome of a FORWARD to a stopped node is unknown, and such a put becomes a
sibling. a stops asking a replica that has not substituted for any node. Only the absence of
siblings depends on this module, and no value is lost without it.
"""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import UP, FailureDetector
from dynamo.core.coordinator.put_state import PutOperation
from dynamo.core.coordinator.routing import Routing
from dynamo.core.rows.replica import Replica

FAILBACK_MS = 5_000  # a client reconnects within a second


class Failback:
    """The state of both roles: the restarted node, and its substitute."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._me = context.name
        self._turn = context.turn
        self._started_ms = context.started_ms
        self._cluster = context.component(ClusterState)
        self._detector = context.component(FailureDetector)
        self._routing = context.component(Routing)
        self._is_restart = context.component(Replica).identity.boot > 1
        self.until_ms = context.started_ms + FAILBACK_MS  # after this, neither role has any work
        self.has_substituted = False  # it has coordinated a put without being the primary
        self.forwards_until_ms = 0  # a substitute may forward a put to this node until then
        self._returning: dict[str, int] = {}  # restarted peer -> the end of its failback
        self._not_substitutes: set[str] = set()

    def remaining_ms(self) -> int:
        """The rest of this node's own failback, or 0."""
        left_ms = self._started_ms + FAILBACK_MS - self._turn.now_ms
        return left_ms if left_ms > 0 and self._is_restart else 0

    def returning_primary(self, op: PutOperation) -> str:
        """The restarted replica that should coordinate this overwrite instead, or ""."""
        if op.maybe_applied or type(op.client) is tuple:
            return ""  # a put is forwarded only once
        for name in self._routing.preferred_to_self(op.local.readers):
            if self._detector.state(name) is UP:
                return name if self._returning.get(name, 0) > self._turn.now_ms else ""
        return ""

    def substitute(self, replicas: tuple[str, ...]) -> str:
        """The replica that may have coordinated a key while this node was down, or ""."""
        if not self.remaining_ms():
            return ""
        # Just after the start, peers are SUSPECT until their first response.
        is_starting = self._turn.now_ms < self._started_ms + self._config.probe_timeout_ms
        for name in replicas:
            if name != self._me and (is_starting or self._detector.state(name) is UP):
                return "" if name in self._not_substitutes else name
        return ""

    def cancel(self, name: str) -> None:
        """Stop forwarding to a restarted node, because it is not serving."""
        self._returning.pop(name, None)

    def on_ask_id(self, sender: str, message: m.AskId) -> int:
        """Record the sender's failback, and return the `status` for the response."""
        now_ms = self._turn.now_ms
        if message.failback_ms > 0:
            self._returning[sender] = until_ms = now_ms + min(message.failback_ms, FAILBACK_MS)
            self.until_ms = max(self.until_ms, until_ms)
        status = m.NOT_A_SUBSTITUTE if message.failback_ms and not self.has_substituted else 0
        if self._cluster.closed is None and self.remaining_ms():
            self.forwards_until_ms = now_ms + self._config.replica_timeout_ms
            status |= m.ACCEPTS_FAILBACK
        return status

    def on_id_is(self, op: PutOperation, sender: str, message: m.IdIs) -> None:
        """Record a peer's response to a lookup."""
        if message.status & m.NOT_A_SUBSTITUTE and self.remaining_ms():
            self._not_substitutes.add(sender)
        if message.status & m.ACCEPTS_FAILBACK and sender in self._returning:
            op.accepted_by = sender
