"""Decides when a request with `always_available` allows its coordinator to degrade.

A client may reach both sides of a network partition, so a coordinator without a quorum does not
prove that there is none. A request therefore starts like any other, and gets the flag DEGRADE when:

  * there is no other node to ask,
  * an attempt got no response, so that there may be no time for a third, or
  * every node that it would normally try has rejected it. It then starts again with the replicas.

A coordinator still tries to reach the quorum first (see `core.coordinator.requests`).

The nodes that respond may not be replicas, and one timeout per silent replica would use up the
call's time. When an attempt is slow or rejected, all nodes are therefore probed, and the silent
ones are avoided.
"""

from __future__ import annotations

from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.op import NodeState, Op
from dynamo.core.base import messages as m

PROBE_SHARE = 6  # probes get this fraction of the timeout: half of the first attempt by default
# After a node has reported that it has no quorum, the others get only this long, plus round trips.
PROBE_MS_AFTER_REJECTION = 40


class Degradation:
    """The engine's additional rules for operations that have `may_degrade`."""

    __slots__ = ("_discovery",)

    def __init__(self, discovery: RingDiscovery) -> None:
        self._discovery = discovery

    def _healthy_nodes(self) -> list[NodeState]:
        ring = self._discovery.ring
        return (
            [] if ring is None or self._discovery.via else [x for x in ring.nodes if not x.avoided]
        )

    def prepare(self, now_ms: int, op: Op) -> bool:
        """Add DEGRADE if it is due. Return False if the next attempt must wait for probes."""
        if op.flags & m.DEGRADE:
            return True
        if op.failure is not None and op.failure[1].code == m.UNAVAILABLE and not op.open:
            timeout_ms = min(PROBE_MS_AFTER_REJECTION, _probe_timeout_ms(op))
            if self._avoid_silent(now_ms, timeout_ms) and now_ms < op.retry_at_ms:
                return False
        nodes = self._healthy_nodes()
        has_choice = len(nodes) > 1 and op.tries > 1 and not op.pin
        is_exhausted = len(op.asked) >= op.tries or all(node in op.asked for node in nodes)
        if not has_choice or is_exhausted or op.maybe_applied:
            _start_degrading(op)
        return True

    def has_untried_replica(self, op: Op) -> bool:
        """Whether the operation may still ask a healthy replica."""
        ring = self._discovery.ring
        assert ring is not None, "operations wait until the ring is known"
        replicas = () if op.pin or self._discovery.via else ring.owners[op.partition]
        return any(not node.avoided and node not in op.asked for node in replicas)

    def probe(self, now_ms: int, op: Op) -> None:
        """Probe the healthy nodes that have not responded recently."""
        recent_ms = now_ms - _probe_timeout_ms(op) // 2
        for node in self._healthy_nodes():
            if node.responded_ms < recent_ms and _probed_ms(now_ms, node) < 0:
                self._discovery.probe(now_ms, node)

    def on_timeout(self, now_ms: int, op: Op) -> bool:
        """Avoid the silent nodes. Return whether the first attempt with DEGRADE is due."""
        self._avoid_silent(now_ms, _probe_timeout_ms(op) // 2)
        if op.flags & m.DEGRADE:
            return False
        _start_degrading(op)
        return True

    def _avoid_silent(self, now_ms: int, timeout_ms: int) -> bool:
        """Avoid the nodes whose probes have timed out. Return whether others are still awaited."""
        is_waiting = False
        for node in self._healthy_nodes():
            probed_ms = _probed_ms(now_ms, node)
            if 0 <= probed_ms <= now_ms - timeout_ms - 2 * node.round_trip_ms:
                node.silent(now_ms)
            elif probed_ms >= 0:
                is_waiting = True
        return is_waiting


def probe_due_ms(op: Op) -> int:
    """When to probe the nodes if the current attempt is still open, or else when it ends."""
    return op.retry_at_ms - (_probe_timeout_ms(op) if op.may_degrade else 0)


def _start_degrading(op: Op) -> None:
    """Add the flag, and allow the nodes that have responded to be asked again."""
    op.params = op.params.with_flags(m.DEGRADE)
    op.asked = [attempt.node for attempt in op.open]


def _probe_timeout_ms(op: Op) -> int:
    return (op.deadline_ms - op.started_ms) // PROBE_SHARE


def _probed_ms(now_ms: int, node: NodeState) -> int:
    """When the node got its first probe since it last responded to anything, or -1."""
    for req in node.first_probe_req, node.probe_req:
        probe = node.waiting.get(req)
        if probe is not None and (not probe.sent or probe.sent_ms > node.responded_ms):
            return probe.sent_ms if probe.sent else now_ms
    return -1


def found_no_replica(op: Op) -> bool:
    """Whether a read failed only because no replica could confirm that its key is missing."""
    return op.error is not None and op.failure is not None and op.failure[1].code == m.NO_REPLICA
