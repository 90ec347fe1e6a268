"""Applies what `discovery`, `site_refusals` and `other_rings` have learned to the operations.

A new ring releases the operations that wait for it. A node that has left the ring gets no new
requests, and is forgotten when no response from it is outstanding. If the client's site is gone, or
nodes of another ring have replaced the whole ring, all operations fail and discovery starts again.
"""

from __future__ import annotations

from dynamo.client.protocol import outcomes
from dynamo.client.protocol.attempts import Attempts
from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.first_calls import FirstCalls
from dynamo.client.protocol.op import NodeState
from dynamo.client.protocol.operations import OperationTable
from dynamo.client.protocol.other_rings import OtherRings
from dynamo.client.protocol.releases import NodeReleases
from dynamo.client.protocol.ring_identity import RingId
from dynamo.client.protocol.router import RequestRouter
from dynamo.client.protocol.site_refusals import SiteRefusals
from dynamo.client.protocol.slow_nodes import SlowNodes
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Malformed, Message


class RingUpdates:
    """Reroutes or fails operations when the ring changes."""

    def __init__(
        self,
        *,
        operations: OperationTable,
        discovery: RingDiscovery,
        refusals: SiteRefusals,
        others: OtherRings,
        router: RequestRouter,
        attempts: Attempts,
        first_calls: FirstCalls,
        releases: NodeReleases,
    ) -> None:
        self._operations = operations
        self._discovery = discovery
        self._refusals = refusals
        self._others = others
        self._router = router
        self._attempts = attempts
        self.first_calls = first_calls
        self.releases = releases
        self.slow = SlowNodes(discovery)

    def learn(self, now_ms: int, node: NodeState, message: Message, tag: bytes) -> None:
        """Process a RING response. The first one releases the parked operations."""
        operations, discovery = self._operations, self._discovery
        operations.metrics.compact()  # here, because such a response comes about once a second
        if isinstance(message, m.RingIs) and discovery.is_other_ring(now_ms, message):
            node.outside(now_ms)
            self._router.route_all(now_ms, list(node.blocked_ops))
            return
        self._router.route_all(now_ms, self.releases.on_ring(now_ms, node, message))
        if self._refusals.record(now_ms, node, message):
            if self._refusals.is_final(now_ms, node):
                self._leave_site(now_ms)
            return
        is_first = discovery.ring is None
        try:
            is_changed = discovery.learn(now_ms, node, message)
        except Malformed:
            operations.stats["malformed"] += 1
            return
        if isinstance(message, m.RingIs):
            for down in discovery.avoid(now_ms, message.down):
                self._attempts.shorten(now_ms, down)
            self.slow.learn(now_ms, node, message.slow)
            self._attempts.learn_hedge_delay(message)
            self._router.route_all(now_ms, self.releases.on_members(now_ms, message))
        if not is_changed and not (operations.parked and discovery.ring):
            return
        if is_first and isinstance(message, m.RingIs):
            discovery.ring_id = RingId(message.cluster, tag or discovery.ring_id.tag)
            self.first_calls.on_first_ring(now_ms, node)
        parked, operations.parked = operations.parked, {}
        for op in parked:
            self._router.route(now_ms, op)
        for op in self.first_calls.use_responses(now_ms):
            self._router.route(now_ms, op)
        for former in discovery.non_members():
            for op in list(former.blocked_ops):
                self._router.route(now_ms, op)  # do not wait for a node that has left
            discovery.release(former.address)

    def _leave_site(self, now_ms: int) -> None:
        """Fail the operations, and forget the ring so that the next one asks for it again."""
        operations, discovery = self._operations, self._discovery
        ops = operations.active if discovery.ring else operations.parked
        operations.fail_each(now_ms, list(ops), self._refusals.error)
        discovery.add_seeds(discovery.addresses())
        discovery.reset()
        self._refusals.clear()

    def check_recreated(self, now_ms: int, node: NodeState, req: int) -> None:
        """Switch rings or fail if the client's own is gone.

        `node` belongs to another ring, and has rejected the requests up to the number `req`.
        """
        others = self._others
        everyone = self._discovery.seeds_and_members()
        is_due = others.start_round(now_ms)
        is_gone = others.is_gone(now_ms, [each.address for each in everyone])
        obstacle = others.obstacle(now_ms, self._discovery.ring_id.name)
        rings = others.rings(now_ms)
        if is_gone and not obstacle:
            self._discovery.add_seeds(deciding := others.deciding(now_ms))
            self._switch(now_ms, rings[deciding[0]])
            return
        if is_due:
            for each in everyone:
                self._discovery.probe(now_ms, each)
        if is_gone:
            # A later request may still be rejected, which would show that it had no effect.
            active = self._operations.active
            ops = [op for op in active if all(x.node is node and x.req < req for x in op.open)]
            self._operations.fail_each(
                now_ms, ops, lambda op: outcomes.wrong_ring(op, now_ms, rings, obstacle)
            )

    def _switch(self, now_ms: int, ring: RingId) -> None:
        ops = list(self._operations.active)
        self._operations.fail_each(now_ms, ops, lambda op: outcomes.switched(op, now_ms, ring))
        self._others.clear()
        self._discovery.switch(now_ms, ring)
