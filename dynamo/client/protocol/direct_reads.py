"""Client-coordinated quorum reads, which serve nearly all reads with R > 1.

The client asks R replicas at once, the first for the context and values and the others for a
checksum. That takes one round trip instead of a coordinator's two. If the checksums match, the read
is complete. If they differ, or a replica cannot vouch for its data, a node coordinates the read.
Nodes that predate direct reads coordinate every read they receive.

A coordinated read costs the nodes twice as much, so using it after each rejection would keep them
overloaded. If a replica rejects its part, the read keeps the others, waits like any rejected
request, and asks for that part again, preferably from another replica.

While many direct reads fail, most reads go to a coordinator from the start. That includes a heavy
overload, in which few reads would be admitted by R replicas. A read is also coordinated if it can
then share the frames of the client's puts (see `read_routing`).
"""

from __future__ import annotations

from msgspec.structs import replace

from dynamo.client.protocol.attempts import Attempts
from dynamo.client.protocol.budget import UNEQUAL, Budget
from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.op import Attempt, NodeState, Op
from dynamo.client.protocol.operations import OperationTable
from dynamo.client.protocol.read_routing import ReadRouting
from dynamo.client.protocol.routing import RoutingTable
from dynamo.core.base import messages as m
from dynamo.core.quorum.levels import resolve_level

# The flags that can change how a read is served.
_COORDINATOR_FLAGS = ~(m.ALWAYS_AVAILABLE | m.MODIFY | m.WITH_DOTS)


class DirectReads:
    """Sends direct reads for the engine and combines the responses."""

    __slots__ = ("_attempts", "_discovery", "_operations", "_reads", "fallbacks")

    def __init__(
        self,
        operations: OperationTable,
        discovery: RingDiscovery,
        attempts: Attempts,
        reads: ReadRouting,
    ) -> None:
        self._operations = operations
        self._discovery = discovery
        self._attempts = attempts
        self._reads = reads
        self.fallbacks = Budget(*UNEQUAL)

    def replicas(
        self, op: Op, ring: RoutingTable, owners: tuple[NodeState, ...]
    ) -> tuple[NodeState, ...]:
        """Return the first R of `owners`, or nothing if this kind of read needs a coordinator."""
        params = op.params
        flags = params.flags & _COORDINATOR_FLAGS
        if params.pr or params.sites or flags != m.SLOPPY or op.pin or op.notes is not None:
            return ()
        if self._reads.is_shared:
            return ()
        needed = resolve_level(params.r, ring.r, ring.n)
        return owners[:needed] if 2 <= needed <= len(owners) else ()

    def ask(self, now_ms: int, op: Op) -> bool:
        """Send the read to R replicas. Return False if a node must coordinate it instead."""
        ring, fallbacks = self._discovery.ring, self.fallbacks
        assert ring is not None, "operations wait until the ring is known"
        fallbacks.asked += 1
        owners = self.replicas(
            op, ring, (ring.readers if op.spread else ring.coordinators)[op.partition]
        )
        if not owners or (fallbacks.owed and not fallbacks.allows()):
            return False
        for node in owners:
            if node.avoided or node.blocked_ms > now_ms:
                return False
        self.send(now_ms, op, owners)
        return True

    def send(self, now_ms: int, op: Op, owners: tuple[NodeState, ...]) -> None:
        """Queue the requests of a direct read."""
        if op.tries < len(owners) + 2:
            op.tries = len(owners) + 2  # the direct read counts as one attempt
        extra = m.DIRECT if op.full_response is None else m.DIRECT | m.BRIEF
        for node in owners:
            self._attempts.add(now_ms, op, node, extra)
            extra = m.DIRECT | m.BRIEF

    def on_response(self, now_ms: int, item: Attempt, response: m.GetOk) -> bool:
        """Handle a replica's local result, or the result of a read that it coordinated.

        Return True if the read must be routed again, for a node to coordinate it.
        """
        op = item.op
        assert op is not None, "a direct read belongs to an operation"
        if not response.part:
            self.fallbacks.spend()  # the node coordinated it, so the other requests were wasted
            op.coordinator = item.node.name
            self._operations.end(now_ms, op, response=response)
            return False
        if not item.flags & m.BRIEF:
            op.full_response = response
            op.coordinator = item.node.name
        parts, whole = op.parts, op.full_response
        parts.append(response)
        # With an outdated DNS result, two addresses can lead to one node, which must count once.
        is_other_node = response.acked != [item.node.name]
        if response.part != parts[0].part or response.check != parts[0].check or is_other_node:
            self.fallbacks.spend()
        elif whole is not None and len(parts) >= response.part & 0xFF:
            self._operations.end(now_ms, op, response=combine(whole, parts))
            return False
        elif op.open or op.lacks_parts:
            return False
        if not all(other.flags for other in op.open):
            return False  # a node is already coordinating it
        self._withdraw(op)
        return True

    def rejected(self, op: Op) -> None:
        """Record that an overloaded replica rejected its part of a read."""
        ring = self._discovery.ring
        assert ring is not None, "operations wait until the ring is known"
        if op.failure is not None:  # one rejection wastes nothing
            self.fallbacks.spend()
        # Only once, because a replica that keeps rejecting clients still responds to a coordinator.
        op.lacks_parts = op.sent <= len(self.replicas(op, ring, ring.readers[op.partition]))

    def ask_again(self, now_ms: int, op: Op) -> NodeState | None:
        """Ask for the rejected parts. Return the first node, or None if too few are healthy."""
        ring = self._discovery.ring
        assert ring is not None, "operations wait until the ring is known"
        op.lacks_parts = False
        owners, responders = ring.readers[op.partition], [part.acked for part in op.parts]
        missing = len(self.replicas(op, ring, owners)) - len(responders)
        nodes = [
            node
            for node in sorted(owners, key=op.asked.count)
            if [node.name] not in responders and not node.avoided and node.blocked_ms <= now_ms
        ]
        if not 0 < missing <= len(nodes):
            return None
        op.tries += missing
        self.send(now_ms, op, tuple(nodes[:missing]))
        return nodes[0]

    def _withdraw(self, op: Op) -> None:
        """Discard the attempts and responses of a direct read."""
        op.withdraw_attempts()
        op.asked.clear()
        op.parts.clear()
        op.full_response = None
        op.lacks_parts = False
        op.sent = 0


def combine(whole: m.GetOk, parts: list[m.GetOk]) -> m.GetOk:
    """Return the result of a direct read from its matching responses. `whole` has the values."""
    acked: list[str] = []
    for part in parts:
        acked += part.acked
    return replace(whole, req=0, acked=acked, part=0, check=b"")
