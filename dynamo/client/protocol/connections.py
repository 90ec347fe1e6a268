"""Applies the driver's reports about a connection to the node's health and to its attempts.

A broken connection ends its attempts immediately. Unsent attempts do not count.
"""

from __future__ import annotations

from typing import Any

from dynamo.client.missing_key import KEY_REQUIRED
from dynamo.client.protocol.attempts import Attempts
from dynamo.client.protocol.deadlines import Deadlines
from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.first_calls import FirstCalls
from dynamo.client.protocol.op import DISCONNECTED, NodeState
from dynamo.client.protocol.operations import OperationTable
from dynamo.client.protocol.outage import Outage
from dynamo.client.protocol.router import RequestRouter
from dynamo.core.base import messages as m


class ConnectionEvents:
    """Reroutes operations when a connection fails or is established."""

    def __init__(
        self,
        *,
        operations: OperationTable,
        discovery: RingDiscovery,
        outage: Outage,
        router: RequestRouter,
        attempts: Attempts,
        deadlines: Deadlines,
        first_calls: FirstCalls,
    ) -> None:
        self._operations = operations
        self._discovery = discovery
        self._outage = outage
        self._router = router
        self._attempts = attempts
        self._deadlines = deadlines
        self._first_calls = first_calls

    def unsent(
        self, now_ms: int, node: NodeState, messages: list[Any], why: str, gone: bool
    ) -> None:
        """Withdraw the attempts of a frame that could not be sent."""
        first = node.refused(now_ms, why, gone)
        first = first or (not node.reached and now_ms < self._discovery.connecting_until_ms)
        if not first and not node.avoided:
            node.failed(now_ms)
            self._discovery.refresh(now_ms)
        for message in messages:
            item = node.waiting.pop(message.req, None)
            if item is None:
                continue
            op = item.op
            if op is None:
                self._discovery.unanswered(now_ms, node)
                continue
            op.open.remove(item)
            op.asked.remove(node)
            op.sent -= 1
            op.note(now_ms, node.shown, "cannot be reached")
            if op.open:
                continue  # another attempt is in flight
            if first:
                self._attempts.wait_for_node(now_ms, op, node)
            else:
                self._router.route(now_ms, op)
        if node.checked_ms >= 0:
            node.checked_ms = -1
            self._router.route_all(now_ms, list(node.blocked_ops))
        parked = self._operations.parked
        if gone and parked and all(seed.unknown for seed in self._discovery.seeds):
            for op in [op for op in parked if not op.waits_for_dns]:
                self._deadlines.expire(now_ms, op)
        elif why == KEY_REQUIRED and all(seed.cause for seed in self._discovery.seeds):
            for op in list(parked):  # no seed can be reached, and waiting does not help
                self._deadlines.expire(now_ms, op)

    def lost(self, now_ms: int, node: NodeState) -> None:
        """Retry the requests of a broken connection on other nodes."""
        node.note = "its connection broke"
        node.withdrawn = 0
        self._first_calls.on_lost(node)
        node.set_release(now_ms, DISCONNECTED)
        node.checked_ms = -1
        if not node.avoided:
            node.failed(now_ms)
        for item in [item for item in node.waiting.values() if item.sent]:
            node.waiting.pop(item.req, None)
            op = item.op
            if op is None:
                self._discovery.unanswered(now_ms, node)
                continue
            if op.done:
                continue  # finished by the loss of an earlier attempt
            self._operations.stats["lost"] += 1
            op.uncertain = op.uncertain or op.kind is m.Put
            op.open.remove(item)
            op.note(now_ms, node.shown, "loses its connection")
            if op.open:
                continue
            if len(op.asked) >= op.tries:
                self._deadlines.expire(now_ms, op)
            else:
                self._router.route(now_ms, op)
        self._router.route_all(now_ms, list(node.blocked_ops))
        self._discovery.refresh(now_ms)

    def denied(self, now_ms: int, node: NodeState) -> None:
        """Avoid a node that has rejected the client's access key."""
        node.failed(now_ms)
        node.denied = True
        self._outage.end()

    def reachable(self, now_ms: int, node: NodeState) -> None:
        """Send the operations that wait for a connection, and ask for the ring if it is needed."""
        self._outage.end()
        took_ms = now_ms - node.refused_ms if node.refused_ms >= 0 else 0
        # A node of another ring may have taken over the address.
        if not node.connected(must_respond=node.reached and self._discovery.has_ring_id):
            self._discovery.probe(now_ms, node)
        for op in list(node.blocked_ops):
            self._router.route(now_ms, op)
        ring, operations = self._discovery.ring, self._operations
        seeking = (
            operations.parked if ring is None else operations.in_flight and node not in ring.nodes
        )
        if seeking and not node.waiting:
            self._discovery.ask(now_ms, node)
        self._first_calls.on_connected(node, took_ms)
