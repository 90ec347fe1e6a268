"""Fails an operation that has no time or attempts left, with an error that names the cause."""

from __future__ import annotations

from dynamo.client.protocol import outcomes
from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.operations import OperationTable
from dynamo.client.protocol.other_rings import OtherRings
from dynamo.client.protocol.outage import Outage
from dynamo.client.protocol.site_refusals import SiteRefusals

STALL_MS = 50  # a driver that runs this late was blocked


class Deadlines:
    """Combines what is known about the nodes, the site, other rings and the client's own delays."""

    def __init__(
        self,
        *,
        operations: OperationTable,
        discovery: RingDiscovery,
        refusals: SiteRefusals,
        others: OtherRings,
        outage: Outage,
    ) -> None:
        self._operations = operations
        self._discovery = discovery
        self._refusals = refusals
        self._others = others
        self._outage = outage
        self._stalled_until_ms = 0

    def stalled(self, now_ms: int, due_ms: int) -> None:
        """Add the part of a stall that has not been counted yet to the unfinished operations."""
        since_ms = max(due_ms, self._stalled_until_ms)
        if now_ms - since_ms >= STALL_MS:
            self._stalled_until_ms = now_ms
            for op in self._operations.active:
                op.stalled_ms += now_ms - max(since_ms, op.started_ms)

    def expire(self, now_ms: int, op: Op) -> None:
        """Fail an operation that will not be tried again."""
        discovery = self._discovery
        ring, via = discovery.ring, discovery.via
        nodes = discovery.seeds if ring is None else ring.nodes
        if op.pin or via:
            nodes = [node for node in discovery.nodes.values() if node.note != "not tried"]
        why = outcomes.expired(op, now_ms, ring, nodes, discovery.responsive_seed(op.started_ms))
        if ring is None and self._refusals.has_refused(op.started_ms):
            why = self._refusals.error(op)
        outcomes.name_sites(op, ring, why)
        outcomes.name_unsupported(nodes, why)
        error = self._others.adapt_error(now_ms, op, why, discovery.ring_id.name, via)
        self._outage.expired(now_ms, op, error)
        self._operations.end(now_ms, op, error=error)
