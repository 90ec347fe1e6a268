"""Anti-entropy progress for each peer and shared partition.

It records when the replicas last matched, what differed and what the repair cost. `view` reports
this to operators, and `exchange` repairs the least recently matched partitions first.
"""

from __future__ import annotations

import mmh3

from dynamo.core.base import reports
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import META
from dynamo.core.base.turn import NEVER_MS
from dynamo.core.cluster.ring import COPYING, Ownership
from dynamo.core.rows.replica import Replica

REFILL_STALL_MS = 1_000  # a refilling peer sends its roots every 500 ms
# In META: peer name -> when it last synced existing rows after losing data, by the wall clock.
REFILLED, REFILLED_END = b"refilled/", b"refilled0"
REFILLED_STEP_MS = 60_000  # the precision of that time
REQUESTS_KEPT = 8  # pending requests remembered per peer


class PeerSync:
    """The partitions shared with one peer, and their sync state."""

    __slots__ = (
        "bytes",
        "deferred",
        "differing",
        "due_ms",
        "full_due_ms",
        "keys",
        "partition_ids",
        "pulls_until_ms",
        "recheck_ms",
        "refill_roots",
        "skipped_rounds",
        "unsynced",
    )

    def __init__(self) -> None:
        self.partition_ids: dict[int, int] = {}  # partition -> time last matched, or first shared
        self.due_ms = 0  # time of the next comparison, possibly of unsynced partitions only
        self.full_due_ms = 0  # time of the next comparison of all partitions
        self.differing: dict[int, bool] = {}  # partition to walk -> skip confirmation
        self.deferred: dict[int, None] = {}  # left for the peer to walk; rechecked at `recheck_ms`
        self.recheck_ms = NEVER_MS
        self.refill_roots: list[object] | None = None  # in its latest request during a refill
        self.pulls_until_ms = 0  # its refill counts as stalled after this
        self.skipped_rounds: dict[int, int] = {}  # partition -> consecutive rounds
        self.unsynced: dict[int, None] = {}  # partitions that the peer reports as unsynced
        self.keys: dict[int, int] = {}  # partition -> rows that differed in the last walk
        self.bytes: dict[int, int] = {}  # partition -> object bytes exchanged since startup

    @property
    def next_ms(self) -> int:
        """When the next request to this peer is due."""
        return min(self.due_ms, self.recheck_ms)

    def record_refill(self, roots: list[object], now_ms: int) -> None:
        """Record a refilling peer's non-empty roots, which change as long as it receives rows."""
        if roots != self.refill_roots:
            self.refill_roots, self.pulls_until_ms = roots, now_ms + REFILL_STALL_MS

    def found_equal(self, partition: int, now_ms: int) -> None:
        """Record that a partition matches, and clear its pending work."""
        self.partition_ids[partition] = now_ms
        for known in (self.differing, self.deferred, self.skipped_rounds, self.keys):
            known.pop(partition, None)


def partners(ownership: Ownership) -> tuple[str, ...]:
    """The nodes that take part in a partition's regular anti-entropy."""
    if ownership.phase == COPYING:
        return ownership.current
    return (*ownership.current, *(name for name in ownership.next if name not in ownership.current))


class PeerProgress:
    """The sync state of every peer that shares a partition with this node."""

    def __init__(self, context: NodeContext) -> None:
        self._me = context.name
        self._turn = context.turn
        self._trees = context.component(Replica).trees
        self._store = context.store
        self._hint_window_ms = context.config.hint_window_ms
        self._refilled_ms = {
            key[len(REFILLED) :].decode(): int.from_bytes(record, "big")
            for key, record in context.store.scan(META, REFILLED, REFILLED_END)
        }
        self.peers: dict[str, PeerSync] = {}
        # True if something changed since `exchange` last checked for work. Most steps have none,
        # and need only test this flag.
        self.has_work = True

    def wake(self) -> None:
        """Signal that there may be new work."""
        self.has_work = self._turn.awake = True

    def note_refill(self, name: str) -> None:
        """Remember, across restarts, that a peer has lost data and syncs this node's rows."""
        wall_ms = max(0, self._turn.wall_ms)
        if abs(wall_ms - self._refilled_ms.get(name, -NEVER_MS)) >= REFILLED_STEP_MS:
            self._refilled_ms[name] = wall_ms
            self._store.put(META, REFILLED + name.encode(), wall_ms.to_bytes(8, "big"))

    def has_refilled(self, name: str, at_ms: int) -> bool:
        """Whether a peer has refilled since a hint that arrived at `at_ms` may have been stored."""
        wall_ms = self._turn.wall_ms - (self._turn.now_ms - at_ms)
        age_ms = wall_ms - self._refilled_ms.get(name, -NEVER_MS)
        return age_ms < self._hint_window_ms + REFILLED_STEP_MS

    def follow(self, partition: int, before: Ownership, ownership: Ownership, now_ms: int) -> None:
        """Apply a change to a partition's replica set."""
        theirs, mine = partners(before), partners(ownership)
        for name in theirs if self._me in theirs else ():
            if name not in mine or self._me not in mine:
                self._unshare(name, partition)
        for name in mine if self._me in mine else ():
            if name != self._me:
                self.peers.setdefault(name, PeerSync()).partition_ids.setdefault(partition, now_ms)

    def _unshare(self, name: str, partition: int) -> None:
        peer = self.peers.get(name)
        if peer is None:
            return
        for known in (
            peer.partition_ids,
            peer.deferred,
            peer.differing,
            peer.skipped_rounds,
            peer.unsynced,
            peer.keys,
            peer.bytes,
        ):
            known.pop(partition, None)
        if not peer.partition_ids:
            del self.peers[name]

    def state(self, peer: PeerSync) -> tuple[list[int], bytes]:
        """The shared partitions with known trees, and one hash over their roots."""
        trees = self._trees
        partition_ids = sorted(
            partition for partition in peer.partition_ids if trees.known(partition)
        )
        text = b"".join(
            [b"%x:%x " % (partition, trees.root(partition)) for partition in partition_ids]
        )
        return partition_ids, mmh3.mmh3_x64_128_digest(text)

    def equal_ms(self, partition: int, now_ms: int) -> dict[str, int]:
        """The time since a partition last matched each peer."""
        return {
            name: now_ms - peer.partition_ids[partition]
            for name, peer in self.peers.items()
            if partition in peer.partition_ids
        }

    def view(self, now_ms: int) -> reports.SyncProgress:
        """Status rows: [partition, peer, ms since last match, differing keys, bytes]."""
        pairs = [
            (
                partition,
                name,
                now_ms - at_ms,
                peer.keys.get(partition, 0),
                peer.bytes.get(partition, 0),
            )
            for name, peer in sorted(self.peers.items())
            for partition, at_ms in sorted(peer.partition_ids.items())
        ]
        return {"pairs": pairs, **self.totals(now_ms)}

    def totals(self, now_ms: int) -> reports.SyncTotals:
        """Totals over all peers: the longest time without a match, and pending differences."""
        peers = self.peers.values()
        oldest = [min(peer.partition_ids.values()) for peer in peers if peer.partition_ids]
        return {
            "oldest_ms": now_ms - min(oldest, default=now_ms),
            "differed": sum(sum(peer.keys.values()) for peer in peers),
            "waiting": sum(len(peer.differing) for peer in peers),
        }


class PendingComparisons:
    """Recent multi-partition requests that are awaiting a response.

    Several are kept per peer. Otherwise a peer slower than the request interval could never
    complete a sync.
    """

    def __init__(self) -> None:
        # peer -> request -> (partitions, whether to repair without confirmation)
        self._sent: dict[str, dict[int, tuple[list[int], bool]]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._sent.values()))

    def note(self, name: str, req: int, partition_ids: list[int], immediate: bool) -> None:
        """Record a sent request."""
        sent = self._sent.setdefault(name, {})
        sent[req] = partition_ids, immediate
        if len(sent) > REQUESTS_KEPT:
            del sent[next(iter(sent))]

    def answered(self, name: str, req: int) -> tuple[list[int], bool] | None:
        """The subject of a pending request, or None if it is not pending."""
        return self._sent.get(name, {}).pop(req, None)

    def forget(self, partition: int) -> None:
        """Ignore a partition in the responses to pending requests."""
        for sent in self._sent.values():
            for req, (partition_ids, immediate) in sent.items():
                sent[req] = [other for other in partition_ids if other != partition], immediate
