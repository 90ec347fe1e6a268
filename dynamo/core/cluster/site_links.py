"""What probes and late puts show about the queue on the link to another site.

All pairs of nodes share that link, so its queue can last for seconds. Sending an object again
because its acknowledgement is late would double the load, and keep the queue from draining. A put
therefore crosses the link once, either directly or as a hint:

    the link is congested     a new put is not sent; its hint is delivered with flow control
    a response is late        the put or hint keeps waiting while it may be in the queue
    it cannot be queued       a later probe has returned, or the peer is silent: send it again

Invariant
  H7  While a replica in another site responds, a put or hint for it is sent again only if a later
      probe has overtaken it, its lifetime has ended, a large value's transfer has stalled or cannot
      finish in time, or the node is short of memory or stopping. A put with `sites` is also sent
      again while probes meet no queue.
"""

from __future__ import annotations

from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import UP, FailureDetector
from dynamo.core.cluster.streams import Streams

CONGESTED_MS = 500  # a queue this long cannot have been caused by one window
SILENT_PROBES = 2  # a queue can make a peer suspect, but not silent for this many probe intervals


class SiteLinks:
    """The links from this node to the nodes of other sites. It belongs to `BackgroundSender`."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._me = context.name
        self._turn = context.turn
        self._cluster = context.component(ClusterState)
        self._detector = context.component(FailureDetector)
        self._streams = context.component(Streams)
        self._congested_until_ms: dict[str, int] = {}  # by peer, according to late puts

    def keep(self, peers: list[str]) -> None:
        """Forget all nodes except these."""
        self._congested_until_ms = {
            peer: until_ms for peer, until_ms in self._congested_until_ms.items() if peer in peers
        }

    def is_remote(self, peer: str) -> bool:
        """Whether a peer is in another site."""
        sites = self._cluster.sites
        return len(sites.order) > 1 and sites.of(peer) != sites.of(self._me)

    # --- the length of the queue ------------------------------------------------------------------

    def delays_probes(self, peer: str) -> bool:
        """Whether the latest probe to another site met a queue in which a put would be late."""
        limit_ms = self._detector.links.base_ms(peer) + self._config.replica_timeout_ms // 2
        return self.is_remote(peer) and self._detector.last_response(peer).round_trip_ms > limit_ms

    def crowded_ms(self, peer: str) -> int:
        """The response time above which even one hint in flight per peer is too many."""
        base_ms = self._detector.links.base_ms(peer) + 2 * self._detector.sync_ms.get(peer, 0)
        queue_ms = max(3 * base_ms, self._config.replica_timeout_ms // 2)
        return min(base_ms + queue_ms, self.congested_ms(peer))

    def congested_ms(self, peer: str) -> int:
        """The response time above which new puts are stored as hints."""
        return 2 * self._detector.links.base_ms(peer) + CONGESTED_MS

    def is_congested(self, peer: str) -> bool:
        """Whether a put or the latest probe has taken longer than `congested_ms`."""
        if self._congested_until_ms.get(peer, 0) > self._turn.now_ms:
            return True
        round_trip_ms = self._detector.last_response(peer).round_trip_ms
        return round_trip_ms > CONGESTED_MS and round_trip_ms > self.congested_ms(peer)

    def on_late_put(self, peer: str, sent_ms: int, check_ms: int) -> None:
        """Record that a put still waits for a peer, and will be checked again at `check_ms`."""
        if self._turn.now_ms - sent_ms > self.congested_ms(peer):
            self._congested_until_ms[peer] = check_ms + 1

    # --- requests in the queue (H7) ---------------------------------------------------------------

    def may_be_queued(self, peer: str, sent_ms: int) -> bool:
        """Whether a request without a response may be on its way, rather than lost."""
        detector, config = self._detector, self._config
        is_silent = self._turn.now_ms - detector.heard_ms(peer) > SILENT_PROBES * config.probe_ms
        if not detector.receives(peer) or (is_silent and detector.state(peer) is not UP):
            return False
        # A later probe cannot overtake the request, but its response does not wait for the disk.
        stored_ms = sent_ms + config.replica_timeout_ms + 2 * detector.sync_ms.get(peer, 0)
        return detector.last_response(peer).sent_ms < stored_ms

    def lifetime_ms(self, peer: str, timeout_ms: int) -> int:
        """How long a REPLICATE stays valid. One that has crossed a slow link is worth storing."""
        if not self.is_remote(peer):
            return timeout_ms
        return max(timeout_ms, self._config.background_timeout_ms)  # `quiet_ms` assumes the limit

    def hint_due_ms(self, peer: str, req: int, sent_ms: int) -> int:
        """When to check an overdue hint again, or 0 if it has timed out."""
        if not self.is_remote(peer):
            return 0
        is_streaming = self._streams.due_ms(peer, req) > self._turn.now_ms  # probes overtake chunks
        if not is_streaming and not self.may_be_queued(peer, sent_ms):
            return 0
        expires_ms = sent_ms + self._config.background_timeout_ms
        return min(self._turn.now_ms + self._config.replica_timeout_ms, expires_ms)
