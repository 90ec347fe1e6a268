"""Keeps clients away from members that groups have locked out (see `core/cluster/releases`).

Such a node still accepts client requests, but cannot serve them. RING_IS therefore lists it with
port 0, which clients of every release treat as a replica that cannot be reached. Admin commands get
the real port, so that an operator can inspect and stop the node.
"""

from __future__ import annotations

from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.cluster.failure_detector import FailureDetector

CLIENTS_MAX = 10_000
ENGINE_ID_LENGTH = 17  # of a client's sender id in every release; an admin client's has 16


class LockedOut:
    """Rewrites the ring for clients while a peer is locked out."""

    def __init__(self, detector: FailureDetector) -> None:
        self._detector = detector
        self._clients: dict[bytes, None] = {}

    def record_client(self, client: bytes, sender: str) -> None:
        """Record whether a connection belongs to a client that routes requests."""
        if self._detector.locked_out and len(sender) == ENGINE_ID_LENGTH:
            self._clients[client] = None
            if len(self._clients) > CLIENTS_MAX:
                del self._clients[next(iter(self._clients))]

    def rewrite(self, client: bytes, responses: list[m.Message]) -> list[m.Message]:
        """Return the responses to send to a connection."""
        if not self._detector.locked_out or client not in self._clients:
            return responses
        return [self._without_ports(x) if isinstance(x, m.RingIs) else x for x in responses]

    def _without_ports(self, ring: m.RingIs) -> m.RingIs:
        names = self._detector.locked_out
        members = [[name, host, 0 if name in names else port] for name, host, port in ring.members]
        return replace(ring, members=members)
