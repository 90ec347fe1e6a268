"""Maps each message type to its handler and to the flags that a step needs for it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from dynamo.core.admin.changes import ChangeHandler
from dynamo.core.admin.inspection import Inspection
from dynamo.core.admin.ring_listing import RingListing
from dynamo.core.admin.site_lag import SiteLag
from dynamo.core.antientropy.exchange import Exchange
from dynamo.core.antientropy.exchange_replies import ExchangeReplies
from dynamo.core.base import messages as m
from dynamo.core.cluster.bootstrap import Bootstrap
from dynamo.core.cluster.busy_nodes import BusyNodes
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.flow_control import BackgroundSender
from dynamo.core.cluster.gossip import Gossip
from dynamo.core.cluster.outliers import Outliers
from dynamo.core.cluster.streams import Streams
from dynamo.core.coordinator.dispatch import Dispatch
from dynamo.core.coordinator.epoch_check import EpochCheck
from dynamo.core.coordinator.forwarding import Forwarding
from dynamo.core.coordinator.ranges import Ranges
from dynamo.core.coordinator.reads import Reads
from dynamo.core.coordinator.relay import Relay
from dynamo.core.coordinator.scanning import Scanning
from dynamo.core.coordinator.serving import Serving
from dynamo.core.coordinator.watching import Watching
from dynamo.core.coordinator.writes import Writes
from dynamo.core.rebalancing.moves import Moves
from dynamo.core.rebalancing.row_handover import RowHandover
from dynamo.core.safety.duplicates import DuplicateDetector
from dynamo.core.safety.paxos import Acceptor
from dynamo.core.tombstones.collection import TombstoneGC
from dynamo.core.tombstones.returned_nodes import ReturnedNodes
from dynamo.core.tombstones.returning import ReturnCheck

Handler = Callable[[Any, Any, int], None]

# Messages on the request path. A step with only these skips the background components, unless a
# handler wakes them.
_REQUESTS = {
    m.Put,
    m.Get,
    m.Wait,
    m.Range,
    m.ListRange,
    m.RangeListed,
    m.Replicate,
    m.ReplicateOk,
    m.ReplicateBatch,
    m.BatchOk,
    m.Fetch,
    m.Fetched,
    m.AskId,
    m.AskIdUnlessSame,
    m.IdIs,
    m.Forward,
    m.Forwarded,
    m.Chunk,
    m.ChunkOk,
    m.Ping,
    m.Pong,
    m.Busy,
}

# For a message kind: its handler, whether it has a timeout, and whether it wakes the background
# components.
HandlerEntry = tuple[Handler | None, bool, bool]
NO_HANDLER: HandlerEntry = (None, False, False)


class Components(Protocol):
    """The components of a node that handle messages."""

    bootstrap: Bootstrap
    busy_nodes: BusyNodes
    changes: ChangeHandler
    detector: FailureDetector
    dispatch: Dispatch
    duplicates: DuplicateDetector
    acceptor: Acceptor
    epoch_check: EpochCheck
    exchange: Exchange
    exchange_replies: ExchangeReplies
    forwarding: Forwarding
    gossip: Gossip
    inspection: Inspection
    moves: Moves
    outliers: Outliers
    ranges: Ranges
    reads: Reads
    relay: Relay
    returned_nodes: ReturnedNodes
    returning: ReturnCheck
    ring_listing: RingListing
    row_handover: RowHandover
    scanning: Scanning
    sender: BackgroundSender
    serving: Serving
    site_lag: SiteLag
    streams: Streams
    tombstone_gc: TombstoneGC
    watching: Watching
    writes: Writes

    def on_replicate_ok(self, sender: str, message: m.ReplicateOk, sent_at_ms: int) -> None:
        """Route an acknowledgement to the operation or hint delivery that is waiting for it."""

    def on_replicate_batch(self, sender: str, batch: m.ReplicateBatch, sent_at_ms: int) -> None:
        """Store the rows of several puts."""

    def on_batch_ok(self, sender: str, message: m.BatchOk, sent_at_ms: int) -> None:
        """Count the acknowledgements of several puts."""

    def on_chunk(self, sender: str, chunk: m.Chunk, sent_at_ms: int) -> None:
        """Handle a large message once its last chunk has arrived."""

    def on_offered(self, sender: str, message: m.Offered, sent_at_ms: int) -> None:
        """Route a confirmation to the handover of a member or the restore of a removed node."""


def _with_flags(handlers: dict[type[m.Message], Handler]) -> dict[type[m.Message], HandlerEntry]:
    return {
        kind: (handler, issubclass(kind, m.Request), kind not in _REQUESTS)
        for kind, handler in handlers.items()
    }


def client_handlers(node: Components) -> dict[type[m.Message], HandlerEntry]:
    """The handlers for messages from clients."""
    return _with_flags(
        {
            m.Put: node.dispatch.on_request,
            m.Get: node.dispatch.on_request,
            m.Ring: node.ring_listing.on_ring,
            m.Status: node.inspection.on_status,
            m.Scan: node.scanning.on_scan,
            m.Range: node.ranges.on_range,
            m.Wait: node.watching.on_wait,
            m.Change: node.changes.on_change,
        }
    )


def peer_handlers(node: Components) -> dict[type[m.Message], HandlerEntry]:
    """The handlers for messages from other nodes."""
    return _with_flags(
        {
            m.Replicate: node.serving.on_replicate,
            m.ReplicateOk: node.on_replicate_ok,
            m.ReplicateBatch: node.on_replicate_batch,
            m.BatchOk: node.on_batch_ok,
            m.Fetch: node.serving.on_fetch,
            m.Fetched: node.reads.on_fetched,
            m.AskId: node.serving.on_ask_id,
            m.AskIdUnlessSame: node.serving.on_ask_id,
            m.IdIs: node.writes.lookup.on_id_is,
            m.Refused: node.epoch_check.on_refused,
            m.Forward: node.dispatch.on_forward,
            m.Forwarded: node.forwarding.on_forwarded,
            m.Chunk: node.on_chunk,
            m.ChunkOk: node.streams.on_chunk_ok,
            m.RelayScan: node.relay.on_relay,
            m.RelayedScan: node.relay.on_relayed,
            m.ListRange: node.ranges.on_list,
            m.RangeListed: node.ranges.on_listed,
            m.Ping: node.outliers.on_ping,
            m.Pong: node.outliers.on_pong,
            m.Busy: node.busy_nodes.on_busy,
            m.PingFor: node.detector.on_ping_for,
            m.PongFor: node.detector.on_pong_for,
            m.State: node.exchange_replies.on_state,
            m.StateIs: node.exchange.on_state_is,
            m.Roots: node.exchange_replies.on_roots,
            m.RootsAre: node.exchange.on_roots_are,
            m.Parents: node.exchange_replies.on_parents,
            m.Leaves: node.exchange.schedule.on_leaves,
            m.Keys: node.exchange_replies.on_keys,
            m.KeysAre: node.exchange.schedule.on_keys_are,
            m.Backlog: node.sender.on_backlog,
            m.Offer: node.row_handover.on_offer,
            m.Offered: node.on_offered,
            m.Sweep: node.tombstone_gc.on_sweep,
            m.Swept: node.tombstone_gc.on_swept,
            m.Bury: node.tombstone_gc.on_bury,
            m.Buried: node.tombstone_gc.on_buried,
            m.AskDeleted: node.returned_nodes.on_ask,
            m.DeletedAre: node.returning.on_deleted,
            m.Register: node.acceptor.on_register,
            m.Registered: node.moves.driver.on_registered,
            m.Promise: node.acceptor.on_promise,
            m.Promised: node.moves.driver.on_promised,
            m.Vote: node.acceptor.on_vote,
            m.Voted: node.moves.driver.on_voted,
            m.Goal: node.moves.driver.on_goal,
            m.Gossip: node.gossip.on_gossip,
            m.Buckets: node.gossip.on_buckets,
            m.Items: node.gossip.on_items,
            m.AskLag: node.site_lag.on_ask,
            m.LagIs: node.site_lag.on_lag,
            m.Claim: node.duplicates.on_claim,
            m.AskFounder: node.bootstrap.on_ask,
            m.FounderIs: node.bootstrap.on_founder,
        }
    )
