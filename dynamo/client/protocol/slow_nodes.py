"""Decides which nodes are slow for this client. It asks them last (see `RoutingTable.reorder`).

Usually the ring reports them in its RING responses (see `core.cluster.outliers`), so all clients
agree, and a new client knows before its first request.

The ring cannot see a link that is slow for one client only. If calls to a node take `SLOW_MS`, the
client therefore probes it together with another node. Probes bypass a node's request queue, so a
node that is only busy is not much later. It is slow after `STRIKES` such comparisons in a row,
which takes longer than the ring needs. A replica forwards overwrites to the primary unless the ring
agrees.
"""

from __future__ import annotations

from dynamo.client.protocol.discovery import REFRESH_MS, RingDiscovery
from dynamo.client.protocol.op import NodeState

# A report lapses this long after it was last repeated. Only a later response ends it, and one from
# the slow node counts less, because that may not hear its peers.
REPORT_MS, OWN_REPORT_MS = 1_500, 5_000
SLOW_MS, FACTOR, STRIKES = 50, 5, 3
COMPARE_MS, COMPARE_MS_HEALTHY = REFRESH_MS * 9 // 10, 10_000
# A blocking client that is often idle reads both responses late, and learns nothing from them.
INCONCLUSIVE_MS_MAX = 30_000


class SlowNodes:
    """The ring's reports and the client's own comparisons."""

    def __init__(self, discovery: RingDiscovery) -> None:
        self._discovery = discovery
        self._reported: dict[NodeState, int] = {}  # when each was last reported
        self._suspect: NodeState | None = None  # the subject of the comparisons
        self._strikes = 0
        self._strike_ms = 0
        self._compared_ms = 0
        self._next_ms = 0
        self._took_ms: dict[NodeState, int] = {}  # in the current comparison; -1 until it responds

    def on_probe(self, node: NodeState, sent_ms: int, now_ms: int) -> None:
        """Record the response to a RING request."""
        if self._took_ms.get(node) == -1 and sent_ms >= self._compared_ms:
            self._took_ms[node] = now_ms - sent_ms

    def learn(self, now_ms: int, sender: NodeState, names: list[str] | None) -> None:
        """Apply the slow nodes of a RING response, and continue the comparisons."""
        ring = self._discovery.ring
        if ring is None or names is None or self._discovery.via:
            return
        self._reported = {
            node: at_ms
            for node, at_ms in self._reported.items()
            if now_ms - at_ms < (OWN_REPORT_MS if node is sender else REPORT_MS)
        }
        self._reported |= {ring.by_name[name]: now_ms for name in names if name in ring.by_name}
        if now_ms >= self._next_ms:
            self._evaluate(now_ms)
        if now_ms >= self._next_ms:
            self._compare(now_ms, [node for node in ring.nodes if node not in self._reported])
        slow = {*self._reported, self._suspect if self._strikes >= STRIKES else None}
        if any(node.is_slow != (node in slow) for node in ring.nodes):
            for node in ring.nodes:
                if node.is_slow and node not in slow:
                    node.latency_ms = float(node.round_trip_ms)
                node.is_slow = node in slow
            ring.reorder()

    def _compare(self, now_ms: int, nodes: list[NodeState]) -> None:
        """Probe the suspect, or the node with the slowest calls, and the quickest other node."""
        if self._suspect not in nodes or not self._strikes:
            self._suspect = max(nodes, key=lambda node: node.latency_ms, default=None)
            self._strikes = 0
        suspect = self._suspect
        others = [node for node in nodes if node is not suspect and not node.avoided]
        if suspect is None or not others or not (self._strikes or suspect.latency_ms >= SLOW_MS):
            self._strikes = 0
            return
        self._compared_ms, self._next_ms = now_ms, now_ms + COMPARE_MS
        self._took_ms = {suspect: -1, min(others, key=lambda node: node.latency_ms): -1}
        for node in self._took_ms:
            self._discovery.probe(now_ms, node)

    def _evaluate(self, now_ms: int) -> None:
        if not self._took_ms:
            return
        (took_ms, usual_ms), self._took_ms = self._took_ms.values(), {}
        took_ms = now_ms - self._compared_ms if took_ms < 0 else took_ms
        if usual_ms >= 0 and took_ms >= SLOW_MS + FACTOR * usual_ms:
            self._strikes, self._strike_ms = self._strikes + 1, now_ms
        elif (
            took_ms < SLOW_MS
            or self._strikes < STRIKES
            or now_ms - self._strike_ms > INCONCLUSIVE_MS_MAX
        ):
            self._strikes, self._next_ms = 0, now_ms + COMPARE_MS_HEALTHY
