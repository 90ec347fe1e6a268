"""Records up to when this node's writes have reached the ring, in case the node is removed.

A *contact* is a completed exchange of the cluster state with a member. One that knows of the
removal completes none. A contact is dated no later than the oldest pending hint, because writes
since then may not have been delivered, and some have no hint.

Contacts are stored per peer, since nodes that are cut off together stay in contact with each other.
Only those that remain in the ring count. An idle node stops storing contacts once they are later
than all of its writes.
"""

from __future__ import annotations

import msgspec

from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import META
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.gossip import Gossip
from dynamo.core.cluster.items import REMOVED
from dynamo.core.hints.hints import Hints

PREFIX, END = b"contact/", b"contact0"  # in META: peer name -> (its generation, wall-clock time)

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, int]).decode


class LastContact:
    """The stored time of the latest contact with each peer."""

    def __init__(self, context: NodeContext) -> None:
        self._store = context.store
        self._turn = context.turn
        self._margin_ms = context.config.quiet_ms  # a write this old may still be in flight
        self._cluster = context.component(ClusterState)
        self._gossip = context.component(Gossip)
        self._hints = context.component(Hints)
        self._stored_ms: dict[str, int] = {}  # when each contact was last stored in this run
        self._changed_ms = context.started_ms  # when a write or a pending hint was last seen

    def record(self, now_ms: int) -> None:
        """Store the contacts that have happened since the last call, a few times per margin."""
        exchanged, hints = self._gossip.exchanged, self._hints
        self._changed_ms = max(self._changed_ms, self._turn.wrote_ms) if hints.empty else now_ms
        for name, at_ms in exchanged.items() if not hints.uncounted else ():
            stored_ms = self._stored_ms.get(name)
            if stored_ms is not None and (
                stored_ms > self._changed_ms + self._margin_ms
                or at_ms < stored_ms + self._margin_ms // 4
            ):
                continue
            self._stored_ms[name] = at_ms
            wall_ms = min([self._turn.wall_ms - (now_ms - at_ms), *hints.oldest().values()])
            contact = self._cluster.generation(name), wall_ms
            self._store.put(META, PREFIX + name.encode(), _encode(contact))
        exchanged.clear()

    def recent_since_ms(self) -> int:
        """The wall-clock time from which writes may be missing from the ring, or 0 if unknown."""
        cluster, latest_ms = self._cluster, 0
        for key, record in self._store.scan(META, PREFIX, END):
            name, (generation, wall_ms) = key[len(PREFIX) :].decode(), _decode(record)
            if cluster.status(name) != REMOVED and cluster.generation(name) == generation:
                latest_ms = max(latest_ms, wall_ms - self._margin_ms)
        return latest_ms
