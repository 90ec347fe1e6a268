"""Tracks the data transfers of partition moves.

A node that is gaining or releasing a partition syncs with a quorum of replicas, each approved by
`moves` (see `paxos`, V8). It requests all their roots, syncs with one at a time (`merkle_diff`),
and then rechecks the others, because the first sync brings most of the data. Rows are sent once,
and an interrupted transfer resumes. A lost page is requested again.

When a replica set only shrinks, the remaining replicas must receive the departing node's rows.
Pushed rows are rechecked until the peer has them or newer versions; otherwise lost frames could
leave a write missing from a quorum. Later writes are replicated by their coordinators.

Each request waits for `flow_control`, which also enforces `transfer_bytes_per_s`. This module sends
no messages; `exchange` does that and reports the results.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

from dynamo.core.antientropy.merkle_diff import TreeWalk
from dynamo.core.base.turn import NEVER_MS
from dynamo.core.cluster.flow_control import MOVE, BackgroundSender
from dynamo.core.quorum.sites import SiteQuorum
from dynamo.core.values import dvv

RETRY_MS = 500
PUSHED_MS = 20  # pushed rows have most likely arrived after this long


class PartitionCopy:
    """A transfer that syncs one partition with each quorum of `stages` in turn."""

    __slots__ = (
        "allowed",
        "ask",
        "bytes",
        "differ",
        "partition",
        "remaining",
        "retry",
        "rows",
        "stages",
        "synced_with",
        "unconfirmed",
        "walk",
    )

    def __init__(self, partition: int, stages: list[SiteQuorum], stay: Collection[str]) -> None:
        self.partition = partition
        self.stages = stages
        self.remaining = stay  # the remaining replicas, which must receive this node's rows
        self.unconfirmed: dict[str, dict[bytes, dvv.Context]] = {}  # peer -> pushed rows
        self.allowed: dict[str, bool] = {}  # approved peer -> whether its stage has begun
        self.ask: dict[str, None] = {}  # peers to request roots from in the next step
        self.retry: dict[str, int] = {}  # peer that does not count yet -> when to ask it again
        self.differ: dict[str, None] = {}
        self.synced_with: dict[str, None] = {}
        self.walk: TreeWalk | None = None
        self.rows = 0
        self.bytes = 0

    def stage(self) -> SiteQuorum | None:
        """The first quorum that it has not synced with, or None if it is complete."""
        return next((stage for stage in self.stages if not stage.is_met(self.synced_with)), None)

    def ask_new_sources(self) -> None:
        """Begin with the approved peers that the current stage needs."""
        waiting = [peer for peer, is_asked in self.allowed.items() if not is_asked]
        stage = self.stage() if waiting else None
        for peer in waiting:
            if stage is not None and peer in stage.names:
                self.allowed[peer] = True
                self.ask[peer] = None


class PartitionCopies:
    """A node's partition transfers and their pending work."""

    def __init__(self, sender: BackgroundSender) -> None:
        self._sender = sender
        self.by_partition: dict[int, PartitionCopy] = {}
        self.done: dict[int, PartitionCopy] = {}  # completed transfers; cleared by `moves`
        # request -> (peer, transfers, deadline)
        self._asked: dict[int, tuple[str, list[PartitionCopy], int]] = {}
        self._parked: dict[int, TreeWalk] = {}  # partition -> walk waiting for the sender

    def allow(
        self, partition: int, peer: str, stages: list[SiteQuorum], stay: Collection[str]
    ) -> None:
        """Start or update a transfer, and approve `peer` as a source unless it is ""."""
        copy = self.by_partition.get(partition)
        if copy is None:
            copy = self.by_partition[partition] = PartitionCopy(partition, stages, stay)
        copy.stages = stages
        if peer:
            copy.allowed.setdefault(peer, False)

    def restart(self, partition: int) -> None:
        """Restart a partition's transfer after local rows were lost."""
        copy = self.by_partition.get(partition)
        if copy is not None:
            self.drop(partition)
            for peer in copy.allowed or ("",):
                self.allow(partition, peer, copy.stages, copy.remaining)

    def drop(self, partition: int) -> None:
        """Cancel a transfer whose ownership record is obsolete."""
        self.by_partition.pop(partition, None)
        self._parked.pop(partition, None)
        self.done.pop(partition, None)

    def take_completed(self) -> list[PartitionCopy]:
        """Complete the transfers that have synced with enough replicas."""
        completed = [copy for copy in self.by_partition.values() if copy.stage() is None]
        for copy in completed:
            self.drop(copy.partition)
            self.done[copy.partition] = copy
        return completed

    # --- scheduling

    def due_root_requests(
        self, now_ms: int, known: Callable[[int], bool]
    ) -> dict[str, list[PartitionCopy]]:
        """The roots to request from each peer. Partitions wait until their tree is `known`."""
        for req, (peer, copies, due_ms) in list(self._asked.items()):
            if now_ms >= due_ms:
                del self._asked[req]
                for copy in copies:
                    copy.ask[peer] = None
        by_peer: dict[str, list[PartitionCopy]] = {}
        for copy in self.by_partition.values():
            copy.ask_new_sources()
            for peer, at_ms in list(copy.retry.items()):
                if now_ms >= at_ms:
                    del copy.retry[peer]
                    copy.ask[peer] = None
            for peer in copy.ask:
                if not known(copy.partition):
                    copy.retry[peer] = now_ms + RETRY_MS
                elif peer not in copy.synced_with:
                    by_peer.setdefault(peer, []).append(copy)
            copy.ask.clear()
        return by_peer

    def asked(self, req: int, peer: str, copies: list[PartitionCopy], due_ms: int) -> None:
        self._asked[req] = (peer, copies, due_ms)

    def answered(self, req: int, sender: str) -> list[PartitionCopy]:
        """The transfers that a ROOTS_ARE response refers to, if any."""
        peer, copies, _ = self._asked.get(req, ("", [], 0))
        if peer != sender:
            return []
        del self._asked[req]
        return [copy for copy in copies if self.by_partition.get(copy.partition) is copy]

    def on_roots(
        self, copy: PartitionCopy, peer: str, equal: bool, peer_synced: bool, now_ms: int
    ) -> None:
        """Record the result of comparing roots with a peer."""
        if not peer_synced:
            copy.retry[peer] = now_ms + RETRY_MS
        elif equal:
            copy.synced_with[peer] = None
        else:
            copy.differ[peer] = None

    def walks(self, now_ms: int) -> Iterator[TreeWalk]:
        """Yield the tree walks to start or resume. Send each one's request before the next."""
        for copy in self.by_partition.values():
            if copy.walk is None and copy.differ:
                peer = next(iter(copy.differ))
                del copy.differ[peer]
                copy.walk = TreeWalk(peer, copy.partition, copying=True)
                copy.walk.peer_remains = peer in copy.remaining
                self._parked[copy.partition] = copy.walk
        for walk in list(self._parked.values()):
            if self._sender.ready_at_ms(walk.peer, MOVE) <= now_ms:
                del self._parked[walk.partition]
                yield walk

    def park(self, walk: TreeWalk) -> None:
        """Have `walks` yield a walk again."""
        self._parked[walk.partition] = walk

    def is_active(self, walk: TreeWalk) -> bool:
        """Return whether a walk still belongs to an active transfer."""
        copy = self.by_partition.get(walk.partition)
        return copy is not None and copy.walk is walk

    def on_page(self, walk: TreeWalk, now_ms: int) -> None:
        """Schedule a walk's next page or, after its last, recheck the other replicas."""
        copy = self.by_partition[walk.partition]
        copy.rows += walk.rows
        copy.bytes += walk.bytes
        walk.rows = walk.bytes = 0
        if not walk.is_complete:
            self._parked[walk.partition] = walk
            return
        copy.walk = None
        wait_ms = 0 if walk.counts and not walk.skipped else RETRY_MS
        if not wait_ms and walk.peer_remains:
            wait_ms = self._wait_ms(copy, walk)
        if wait_ms:
            copy.retry[walk.peer] = now_ms + wait_ms
        else:
            copy.synced_with[walk.peer] = None
        copy.ask.update(copy.differ)
        copy.differ.clear()

    def _wait_ms(self, copy: PartitionCopy, walk: TreeWalk) -> int:
        """Return the delay before rechecking a peer, or 0 if it has all the pushed rows."""
        before = copy.unconfirmed.get(walk.peer)
        unconfirmed = copy.unconfirmed[walk.peer] = walk.unconfirmed(before)
        if not unconfirmed:
            return 0
        return PUSHED_MS if before is None or len(unconfirmed) < len(before) else RETRY_MS

    def on_page_lost(self, walk: TreeWalk, reachable: bool) -> None:
        """Retry a lost page, with another replica if this one is down."""
        copy = self.by_partition[walk.partition]
        if reachable:
            self._parked[walk.partition] = walk
        else:
            copy.walk = None
            copy.ask[walk.peer] = None

    def next_due_ms(self, now_ms: int) -> int:
        """When work is next due, excluding pages in flight."""
        if not (self.by_partition or self._asked or self._parked):
            return NEVER_MS  # the common case
        due = min((at for _, _, at in self._asked.values()), default=NEVER_MS)
        for copy in self.by_partition.values():
            due = min(due, *copy.retry.values(), NEVER_MS)
            if copy.ask or (copy.differ and copy.walk is None):
                due = now_ms
        for peer in dict.fromkeys(walk.peer for walk in self._parked.values()):
            due = min(due, self._sender.ready_at_ms(peer, MOVE))
        return due
