"""Records up to when this node's writes have reached the ring, in case the node is removed.

A *contact* is a completed exchange of the cluster state with a member. One that knows of the
removal completes none. Writes from before a contact may still be undelivered, so:

  * it counts only if the peer has been up for `quiet_ms`, and anti-entropy has no pending repair;
  * it is dated no later than the oldest pending hint, or the contact with a member that is not up.
    A put that times out leaves no hint;
  * it is moved back if a later write has an earlier timestamp, because the wall clock was reset.

Contacts are stored per peer, since nodes that are cut off together stay in contact with each other.
Only those that remain in the ring count. An idle node stops storing contacts once they are later
than all of its writes.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import META
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import UP, FailureDetector
from dynamo.core.cluster.gossip import Gossip
from dynamo.core.cluster.items import REMOVED
from dynamo.core.hints.hints import Hints

PREFIX, END = b"contact/", b"contact0"  # in META: peer name -> (its generation, wall-clock time)

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, int]).decode


class LastContact:
    """The stored time of the latest contact with each peer."""

    def __init__(self, context: NodeContext, is_repairing: Callable[[], bool]) -> None:
        self._store = context.store
        self._turn = context.turn
        self._margin_ms = context.config.quiet_ms  # a write this old may still be in flight
        self._cluster = context.component(ClusterState)
        self._gossip = context.component(Gossip)
        self._hints = context.component(Hints)
        self._detector = context.component(FailureDetector)
        self._is_repairing = is_repairing
        self._contacts = {
            key[len(PREFIX) :].decode(): _decode(record)
            for key, record in context.store.scan(META, PREFIX, END)
        }
        self._latest_ms = max((wall_ms for _, wall_ms in self._contacts.values()), default=0)
        self._first_ms: dict[str, int] = {}  # the first contact with each peer since it came up
        self._stored_ms: dict[str, int] = {}  # when each contact was last stored in this run
        self._changed_ms = context.started_ms  # when a write or a pending hint was last seen

    def _set(self, name: str, generation: int, wall_ms: int) -> None:
        self._contacts[name] = generation, wall_ms
        self._latest_ms = max(self._latest_ms, wall_ms)
        self._store.put(META, PREFIX + name.encode(), _encode((generation, wall_ms)))

    def on_write(self) -> None:
        """Note that this step has stored a row or a hint."""
        self._changed_ms, wall_ms = self._turn.now_ms, self._turn.wall_ms
        is_behind = wall_ms < self._latest_ms - self._margin_ms
        if is_behind and not self._cluster.has_departed(self._cluster.name):
            self._latest_ms = 0
            for name, (generation, contact_ms) in list(self._contacts.items()):
                self._set(name, generation, min(contact_ms, wall_ms))

    def record(self, now_ms: int) -> None:
        """Store the contacts that have happened since the last call, a few times per margin."""
        exchanged, state = self._gossip.exchanged, self._detector.state
        if not self._hints.empty:
            self._changed_ms = now_ms
        if self._detector.peers_not_up:
            self._first_ms = {x: at_ms for x, at_ms in self._first_ms.items() if state(x) is UP}
        for name, at_ms in exchanged.items():
            is_due = self._is_worth_storing(name, at_ms)
            if is_due and not self._hints.uncounted and not self._is_repairing():
                self._stored_ms[name] = at_ms
                times = [self._turn.wall_ms - (now_ms - at_ms), *self._hints.oldest().values()]
                times += self._contacts_of_unreachable(now_ms)
                self._set(name, self._cluster.generation(name), min(times))
        exchanged.clear()

    def _contacts_of_unreachable(self, now_ms: int) -> list[int]:
        """For each member that is not up, the latest contact, or else its latest message."""
        times = []
        for peer in sorted(self._cluster.member_names):
            if self._detector.state(peer) is UP:
                continue
            if peer in self._contacts:
                times.append(self._contacts[peer][1])
            elif (heard_ms := self._detector.heard_ms(peer)) >= 0:
                times.append(self._turn.wall_ms - (now_ms - heard_ms))
        return times

    def _is_worth_storing(self, name: str, at_ms: int) -> bool:
        if at_ms < self._first_ms.setdefault(name, at_ms) + self._margin_ms:
            return False
        stored_ms = self._stored_ms.get(name)
        return stored_ms is None or (
            stored_ms <= self._changed_ms + self._margin_ms
            and at_ms >= stored_ms + self._margin_ms // 4
        )

    def recent_since_ms(self) -> int:
        """The wall-clock time from which writes may be missing from the ring, or 0 if unknown."""
        cluster, latest_ms = self._cluster, 0
        for name, (generation, wall_ms) in self._contacts.items():
            if cluster.status(name) != REMOVED and cluster.generation(name) == generation:
                latest_ms = max(latest_ms, wall_ms - self._margin_ms)
        return latest_ms
