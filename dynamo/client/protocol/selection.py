"""Chooses the node that coordinates an attempt.

An operation goes to the first healthy replica in its key's preference list, then to the other
replicas, then to any node. If a node is first in all of its lists, reads are spread over all
replicas instead (but see `recent_writes` and `read_routing`). `single_call` and `direct_reads` take
the first nodes of the same lists, and leave the choice to this module if one of them is unhealthy.
"""

from __future__ import annotations

from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.op import NodeState, Op
from dynamo.core.base import messages as m


class NodeSelector:
    """Applies the order of preference, and probes the avoided nodes that it skips."""

    def __init__(self, discovery: RingDiscovery) -> None:
        self._discovery = discovery
        self._via = discovery.via

    def pick(self, now_ms: int, op: Op) -> NodeState:
        """Return the next node to ask. Raise ConfigurationError if a pinned one is unusable."""
        ring = self._discovery.ring
        assert ring is not None, "operations wait until the ring is known"
        op.routing = 0
        if self._via or (op.pin and not (op.relayable and ring.is_remote(op.pin))):
            name = (self._via or op.pin) if op.relayable else (op.pin or self._via)
            return ring.pinned(name, self._discovery.nodes)
        if op.at_most_once and (op.open or op.maybe_applied):
            return ring.pinned(op.pinned_address, self._discovery.nodes)
        nodes = (ring.readers if op.spread else ring.coordinators)[op.partition]
        for node in nodes:
            if not node.avoided:
                if not op.asked or node not in op.asked:
                    if node is nodes[0] and not op.sent:
                        op.routing = ring.routing[op.partition]
                    elif not (nodes[0].reached or op.sent) and _is_conditional(op):
                        # Under load, a first handshake is slow even if the primary is healthy.
                        op.routing = m.SUBSTITUTE
                    return node
            elif node.probe_ms <= now_ms:
                self._discovery.probe(now_ms, node)
        return ring.last_resort(op.partition, op.asked)

    def alternatives(self, op: Op) -> list[NodeState]:
        """Return the replicas that a retry may use, other than those with an open attempt."""
        ring = self._discovery.ring
        if ring is None or op.pin or self._via or op.at_most_once:
            return []
        waited_for = [item.node for item in op.open]
        return [node for node in ring.owners[op.partition] if node not in waited_for]

    def has_alternative(self, op: Op, node: NodeState) -> bool:
        """Whether a replica may be left that the operation can use instead of this node."""
        ring = self._discovery.ring
        is_free = not (op.pin or self._via) and op.asked.count(node) == 1
        return is_free and ring is not None and len(op.asked) <= ring.n


def _is_conditional(op: Op) -> bool:
    return op.kind is m.Put and op.flags & m.IF_SAME != 0
