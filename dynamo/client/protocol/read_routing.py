"""Chooses the replicas for the reads of a client that also writes, if one node is the only primary.

That is the case in a ring of N nodes. Reads are normally spread evenly over them. While more than a
fifth of the client's requests are writes, the primary is the busiest node, and they change:

    spread      a: put, get     b: get, get    c: get
    secondary   a: put          b: get, get    c: get, get      direct reads avoid the primary
    shared      a: put, get, get                                the primary coordinates them

The last form is for a client that is short of CPU time and has a few calls in flight. It spends
most of that time on frames, each of which wakes it, so its reads share the frames of its puts. A
single call has no frame to share, and many calls fill their own. A coordinated read takes a second
round trip, so the primary must be near, and must not be much slower than the other replicas.
"""

from __future__ import annotations

from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.op import NodeState, Op
from dynamo.client.protocol.recent_writes import RecentWrites
from dynamo.core.base import messages as m

PERIOD = 32  # requests between two decisions
WRITE_SHARE = 5  # a client that writes has more than one new put in this many requests
SAMPLE_EVERY = 16  # one submission in this many keeps its direct reads, to measure the replicas
IN_FLIGHT_MAX = 8
ROUND_TRIP_MS_MAX = 5
# A client that waits for the CPU sees every node's responses at least this late on average.
DELAY_MS_MIN = 1
LATENCY_FACTOR = 8  # the primary's latency includes puts, which take about four times as long


class ReadRouting:
    """Follows the client's mix of requests, and the latencies of the replicas."""

    def __init__(self, discovery: RingDiscovery, written: RecentWrites, puts: int) -> None:
        self._discovery = discovery
        self._written = written
        self._requests, self._puts = 0, puts  # the client's counters at the last decision
        self.due = PERIOD  # its count of requests at the next one
        self._can_share = False
        self._submissions = 0  # that had reads which could be shared
        self.is_shared = False  # true only while operations are being submitted

    def decide(self, requests: int, puts: int) -> None:
        """Begin a period. Call this once the client's count of requests has reached `due`."""
        is_writing = (puts - self._puts) * WRITE_SHARE > requests - self._requests
        self._requests, self._puts, self.due = requests, puts, requests + PERIOD
        self._can_share = False
        ring = self._discovery.ring
        if ring is not None and ring.has_one_primary:
            primary, *others = ring.owners[0]
            avoids_primary = is_writing and all(_is_usable(node, primary) for node in others)
            ring.avoid_primary(avoids_primary)
            self._can_share = avoids_primary and _can_coordinate(primary, others)

    def may_share(self, now_ms: int, ops: list[Op], in_flight: int) -> bool:
        """Whether the primary coordinates the reads among these new operations."""
        if not self._can_share or in_flight + len(ops) > IN_FLIGHT_MAX:
            return False
        if not self._written.is_active(now_ms):  # the writes have ended, or a node is overloaded
            return False
        for op in ops:
            if op.kind is m.Get:
                self._submissions += 1
                return self._submissions % SAMPLE_EVERY != 0
        return False


def _is_usable(node: NodeState, primary: NodeState) -> bool:
    """Whether a replica is healthy, and no slower than the primary."""
    return not (node.avoided or node.is_slow) and node.latency_ms <= primary.latency_ms + 1


def _can_coordinate(primary: NodeState, others: list[NodeState]) -> bool:
    if primary.avoided or primary.is_slow or primary.round_trip_ms > ROUND_TRIP_MS_MAX:
        return False
    return all(
        node.latency_ms >= node.round_trip_ms + DELAY_MS_MIN
        and node.latency_ms * LATENCY_FACTOR >= primary.latency_ms
        for node in others
    )
