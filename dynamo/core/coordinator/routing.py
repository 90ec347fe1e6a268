"""Chooses fallback nodes and rejects requests routed with a different ownership record."""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.messages import (
    NOT_READY,
)
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.coordinator.requests import Rejected


class Routing:
    """This node's view of partition ownership and peer reachability."""

    def __init__(self, context: NodeContext) -> None:
        self.me = context.name
        self._outbox = context.outbox
        self._stats = context.stats
        self.table = context.component(OwnershipTable)
        self.detector = context.component(FailureDetector)

    def unknown_ownership(self) -> Rejected:
        """The error for a partition whose ownership this node does not know yet."""
        return Rejected(NOT_READY, f"{self.me} does not yet know this key's replicas")

    def fallbacks(self, partition: int) -> list[str]:
        """The reachable fallback nodes, best first, excluding this node."""
        names = self.table.fallbacks(partition, self.detector.usable)
        return self.detector.in_order([name for name in names if name != self.me])

    def reject_if_stale(self, sender: str, req: int, partition: int, ver: int, phase: int) -> bool:
        """Whether a request's epoch differs. If so, send its sender the local ownership record."""
        ownership = self.table.ownerships[partition]
        if ownership.ver == ver and ownership.phase == phase:
            return False
        self._stats["stale_register"] += 1
        self._outbox.append((sender, m.Refused(req, partition, *ownership.fields)))
        return True
