"""Sends a slow read to a second node before its first attempt times out.

A read is hedged after 8 times the node's usual latency. To avoid adding to an overload, only one
read in sixteen is hedged.
"""

from __future__ import annotations

from dynamo.client.protocol.attempts import Attempts
from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.operations import OperationTable
from dynamo.client.protocol.selection import NodeSelector


class HedgedReads:
    """Adds an attempt to a read that is still open."""

    def __init__(
        self,
        operations: OperationTable,
        discovery: RingDiscovery,
        selector: NodeSelector,
        attempts: Attempts,
    ) -> None:
        self._operations = operations
        self._discovery = discovery
        self._selector = selector
        self._attempts = attempts

    def hedge(self, now_ms: int, op: Op) -> None:
        """Ask one more node for a slow read, if the budget allows and there is another."""
        if op.sites:  # find out whether the node is down or waiting for another site
            self._discovery.probe(now_ms, op.open[-1].node)
            return
        if not self._attempts.hedges.allows() or op.pin or self._discovery.via:
            return  # only the pinned node may be asked, and it may have left the ring
        node = self._selector.pick(now_ms, op)
        if node not in op.asked and node.blocked_ms <= now_ms:
            self._attempts.hedges.spend()
            self._operations.stats["hedges"] += 1
            op.note(now_ms, op.open[0].node.shown, "takes longer than usual")
            self._attempts.add(now_ms, op, node)
