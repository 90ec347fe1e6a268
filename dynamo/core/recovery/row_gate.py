"""Keeps rows from passing between two members until they have compared their purge marks.

Any run may have started from an old disk image, and only a peer that knows of a later purge can
reveal that (see `marks`). A node therefore starts with its gate closed to all members. It opens the
gate to a peer once a gossip exchange has shown that each has the other's marks:

    a -> b  BUCKETS
    b -> a  ITEMS     b's marks. If b lacks some of a's, a sends them and asks again.

The gate applies to `ROW_MESSAGES` in both directions, so it also protects peers of earlier
releases. Requests wait for it, which takes one round trip. A peer that is down delays no other.

A node that learns that it missed a purge closes the gate again, because the peers that it has met
may have missed the purge too. It then drops what they sent before they had the new marks, and what
it was about to send itself.

Invariant
  Y9  A member sends rows only to peers whose marks it has applied in this run, and accepts rows
      only from peers that have applied the marks that it had when its gate last closed.
"""

from __future__ import annotations

from collections import deque
from typing import Any

from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.messages import ROW_MESSAGES, Message
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import META
from dynamo.core.base.sync_queue import Outgoing
from dynamo.core.base.turn import NEVER_MS
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import UP, FailureDetector
from dynamo.core.cluster.gossip import FIRST_PEERS, FIRST_RETRY_MS, Gossip
from dynamo.core.cluster.items import bucket_of
from dynamo.core.cluster.streams import Streams

DEFERRED_MAX = 1_000  # messages in each direction
# Keys in META, which exist until the node has compared its marks with every member.
SINCE = b"comparing since"
MISSED = b"comparing after a missed purge"

Incoming = tuple[Any, Message, int]  # sender, message, sent_at_ms


class RowGate:
    """The peers with which this node has compared marks, and the messages that wait for that."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._store = context.store
        self._turn = context.turn
        self._outbox = context.outbox
        self.stats = context.stats
        self._cluster = context.component(ClusterState)
        self._detector = context.component(FailureDetector)
        self._gossip = context.component(Gossip)
        self._streams = context.component(Streams)
        self._trust = context.trust
        self.is_comparing = True  # the gate is closed to some member
        self.is_active = True  # messages must pass through `admit` and `filter_outbox`
        self.has_heard = False  # a peer has sent cluster state in this run
        # The wall-clock time of the first start since the node last compared with every member.
        self.since_ms = int.from_bytes(self._store.get(META, SINCE) or b"", "big")
        self.has_missed = self._store.get(META, MISSED) is not None
        self._active_until_ms = NEVER_MS
        self._closed_step = -1
        self._marks = dict(self._cluster.collected)  # when the gate last closed
        self._matched: dict[str, int] = {}  # like `_compared`, before `marks` has run in this step
        self._compared: dict[str, int] = {}  # peer -> when it sent the proof
        self._queries: dict[str, tuple[int, int]] = {}  # peer -> when to ask again, and the pause
        self._due_ms: int | None = None
        self._incoming: deque[Incoming] = deque(maxlen=DEFERRED_MAX)
        self._outgoing: deque[tuple[str, m.Request, int]] = deque(maxlen=DEFERRED_MAX)

    # --- comparing marks --------------------------------------------------------------------------

    def on_state(self, sender: str, message: m.Items, sent_at_ms: int) -> None:
        """Note a peer whose ITEMS complete an exchange, unless they show that it lacks marks."""
        self.has_heard = True
        if not self.is_comparing or sender in self._compared or sender not in self._cluster.records:
            return
        if self._gossip.is_complete(message) and self._has_marks(message):
            self._matched[sender] = sent_at_ms

    def _has_marks(self, message: m.Items) -> bool:
        """Whether the sender has this node's marks. It has sent each differing bucket in full."""
        differing = {bucket for bucket, _ in message.buckets}
        theirs = {key: item for key, item in message.items if type(key) is str}
        for partition, mark in self._marks.items():
            key = f"c/{partition}"
            if bucket_of(key) in differing and mark_number(theirs.get(key)) < mark.number:
                return False
        return True

    def close(self) -> None:
        """Compare with every member again, because this node has learned of a missed purge."""
        self.is_comparing = self.is_active = self.has_missed = True
        self._store.put(META, MISSED, b"")
        self._save_start()
        self._active_until_ms, self._closed_step = NEVER_MS, self._turn.step
        self._marks = dict(self._cluster.collected)
        self._matched, self._compared, self._queries = {}, {}, {}
        self._incoming.clear()
        self._outgoing.clear()
        self._streams.clear()
        self._gossip.forget_exchanges()

    def begin(self) -> None:
        """Record the time of this start, unless an earlier run was still comparing."""
        if not self.since_ms:
            self.since_ms = self._turn.wall_ms
            self._save_start()

    def _save_start(self) -> None:
        self._store.put(META, SINCE, max(0, self.since_ms).to_bytes(8, "big"))

    def run(self, now_ms: int) -> list[Incoming]:
        """Open the gate to the peers that have matched, and return the messages to handle now.

        The marks that they sent must have been applied.
        """
        if self.is_comparing:
            self._compared |= self._matched
            self._matched.clear()
            cluster = self._cluster
            awaited = [name for name in sorted(cluster.member_names) if self._is_closed_to(name)]
            self._ask(awaited if cluster.confirmed else [], now_ms)  # else `gossip` is asking
            if not awaited and (cluster.confirmed or cluster.has_departed(cluster.name)):
                self._finish(now_ms)
        self._send_deferred(now_ms)
        if self._trust.in_doubt:
            return []
        admitted = [x for x in self._incoming if not self._is_closed_to(x[0])]
        if admitted:
            waiting = [x for x in self._incoming if self._is_closed_to(x[0])]
            self._incoming = deque(waiting, DEFERRED_MAX)
        self.is_active = now_ms < self._active_until_ms
        return admitted

    def _ask(self, awaited: list[str], now_ms: int) -> None:
        """Start an exchange with a few of the awaited peers that are up."""
        first = (now_ms, min(FIRST_RETRY_MS, self._config.gossip_ms))
        up = [name for name in awaited if self._detector.state(name) is UP]
        queries = self._queries = {name: self._queries.get(name, first) for name in up}
        for name in [name for name in up if queries[name][0] <= now_ms][:FIRST_PEERS]:
            pause_ms = queries[name][1]
            queries[name] = now_ms + pause_ms, min(2 * pause_ms, self._config.gossip_ms)
            self._gossip.request_state(name)
        self._due_ms = min((max(at_ms, now_ms + 1) for at_ms, _ in queries.values()), default=None)

    def _finish(self, now_ms: int) -> None:
        self.is_comparing = False
        # What a peer sent before it had the marks may still be in flight.
        self._active_until_ms = now_ms + self._config.quiet_ms * self.has_missed
        self._store.delete(META, SINCE)
        self._store.delete(META, MISSED)

    def next_due_ms(self) -> int | None:
        """When `run` is next due if no message arrives."""
        return self._due_ms

    # --- messages ---------------------------------------------------------------------------------

    def _is_closed_to(self, name: str) -> bool:
        cluster = self._cluster
        return (
            self.is_comparing
            and name not in self._compared
            and name != cluster.name
            and name in cluster.member_names
            and not cluster.has_departed(cluster.name)  # members no longer compare with it
        )

    def admit(self, sender: str, message: Message, sent_at_ms: int) -> bool:
        """Return whether a peer's message may be handled now. If not, defer or drop it."""
        kind, is_closed = type(message), self._is_closed_to(sender)
        if kind not in ROW_MESSAGES and (kind is not m.Forward or self._cluster.closed):
            return True
        if self.has_missed:
            proof_ms = self._compared.get(sender, self._matched.get(sender))
            if is_closed if proof_ms is None else sent_at_ms < proof_ms:
                self.stats["held_back"] += 1
                return False
        if not is_closed and not self._trust.in_doubt:
            return True
        self.stats["held_back"] += 1
        self._incoming.append((sender, message, sent_at_ms))
        return False

    def filter_outbox(self, outbox: list[Outgoing]) -> list[Outgoing]:
        """Return the messages that may be sent now, and defer the other requests."""
        permitted = []
        for receiver, message in outbox:
            if type(message) not in ROW_MESSAGES or not self._is_closed_to(receiver):
                permitted.append((receiver, message))
            elif isinstance(message, m.Request) and self._turn.step != self._closed_step:
                self._outgoing.append((receiver, message, self._turn.now_ms + message.timeout_ms))
        return permitted

    def _send_deferred(self, now_ms: int) -> None:
        """Send the requests for open peers. Waiting must not extend their lifetime (Y1)."""
        deferred, self._outgoing = self._outgoing, deque(maxlen=DEFERRED_MAX)
        for receiver, request, expires_ms in deferred:
            if expires_ms <= now_ms:
                continue
            if self._is_closed_to(receiver):
                self._outgoing.append((receiver, request, expires_ms))
            else:
                self._outbox.append((receiver, replace(request, timeout_ms=expires_ms - now_ms)))


def mark_number(item: Any) -> int:
    """The number in a received `c/PARTITION` item, or 0 if it is absent or malformed."""
    return item[0] if isinstance(item, (list, tuple)) and item and type(item[0]) is int else 0
