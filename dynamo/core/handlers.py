"""Maps each message type to its handler and to the flags that a step needs for it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.components import Components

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
    m.LookupBatch,
    m.SameRows,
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


def _with_flags(handlers: dict[type[m.Message], Handler]) -> dict[type[m.Message], HandlerEntry]:
    return {
        kind: (handler, issubclass(kind, m.Request), kind not in _REQUESTS)
        for kind, handler in handlers.items()
    }


def client_handlers(parts: Components) -> dict[type[m.Message], HandlerEntry]:
    """The handlers for messages from clients."""
    return _with_flags(
        {
            m.Put: parts.dispatch.on_request,
            m.Get: parts.dispatch.on_request,
            m.Ring: parts.ring_listing.on_ring,
            m.Status: parts.inspection.on_status,
            m.Scan: parts.scanning.on_scan,
            m.Range: parts.ranges.on_range,
            m.Wait: parts.watching.on_wait,
            m.Change: parts.changes.on_change,
        }
    )


def peer_handlers(
    parts: Components, routed: dict[type[m.Message], Handler]
) -> dict[type[m.Message], HandlerEntry]:
    """The handlers for messages from other nodes. `routed` are those of `InboxRouter` itself."""
    return _with_flags(
        {
            **routed,
            m.Replicate: parts.serving.on_replicate,
            m.Fetch: parts.serving.on_fetch,
            m.Fetched: parts.reads.on_fetched,
            m.AskId: parts.serving.on_ask_id,
            m.AskIdUnlessSame: parts.serving.on_ask_id,
            m.IdIs: parts.writes.lookup.on_id_is,
            m.SameRows: parts.writes.lookup.on_same_rows,
            m.Refused: parts.epoch_check.on_refused,
            m.Forward: parts.dispatch.on_forward,
            m.Forwarded: parts.forwarding.on_forwarded,
            m.ChunkOk: parts.streams.on_chunk_ok,
            m.RelayScan: parts.relay.on_relay,
            m.ListRange: parts.ranges.on_list,
            m.RangeListed: parts.ranges.on_listed,
            m.Ping: parts.outliers.on_ping,
            m.Pong: parts.outliers.on_pong,
            m.Busy: parts.busy_nodes.on_busy,
            m.PingFor: parts.detector.on_ping_for,
            m.PongFor: parts.detector.on_pong_for,
            m.State: parts.exchange_replies.on_state,
            m.StateIs: parts.exchange.on_state_is,
            m.Roots: parts.exchange_replies.on_roots,
            m.RootsAre: parts.exchange.on_roots_are,
            m.Parents: parts.exchange_replies.on_parents,
            m.Leaves: parts.exchange.schedule.on_leaves,
            m.Keys: parts.exchange_replies.on_keys,
            m.KeysAre: parts.exchange.schedule.on_keys_are,
            m.Backlog: parts.sender.on_backlog,
            m.Offer: parts.row_handover.on_offer,
            m.Sweep: parts.tombstone_gc.on_sweep,
            m.Swept: parts.tombstone_gc.on_swept,
            m.Bury: parts.tombstone_gc.on_bury,
            m.Buried: parts.tombstone_gc.on_buried,
            m.AskDeleted: parts.returned_nodes.on_ask,
            m.DeletedAre: parts.returning.on_deleted,
            m.Register: parts.acceptor.on_register,
            m.Registered: parts.moves.driver.on_registered,
            m.Promise: parts.acceptor.on_promise,
            m.Promised: parts.moves.driver.on_promised,
            m.Vote: parts.acceptor.on_vote,
            m.Voted: parts.moves.driver.on_voted,
            m.Goal: parts.moves.driver.on_goal,
            m.Gossip: parts.gossip.on_gossip,
            m.Buckets: parts.gossip.on_buckets,
            m.Items: parts.gossip.on_items,
            m.AskLag: parts.site_lag.on_ask,
            m.LagIs: parts.site_lag.on_lag,
            m.Claim: parts.duplicates.on_claim,
            m.AskFounder: parts.bootstrap.on_ask,
            m.FounderIs: parts.bootstrap.on_founder,
        }
    )
