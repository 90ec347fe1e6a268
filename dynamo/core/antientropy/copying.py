"""Tracks the data transfers of partition moves.

A node that is gaining or releasing a partition syncs with `need` replicas, each approved by `moves`
(see `paxos`, V8). It requests all their roots, syncs with one at a time (`merkle_diff`), and then
rechecks the others, because the first sync brings most of the data. Rows are sent once, and an
interrupted transfer resumes. A lost page is requested again with a longer timeout.

When a replica set only shrinks, the remaining replicas must receive the departing node's rows.
Pushed rows are rechecked until the peer has them or newer versions; otherwise lost frames could
leave a write missing from a quorum. Later writes are replicated by their coordinators.

A token bucket, which one page may overdraw, enforces `transfer_bytes_per_s`. It does not delay
ordinary repair. This module sends no messages; `exchange` does that and reports the results.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from dynamo.core.antientropy.merkle_diff import Walk
from dynamo.core.base.throttle import TokenBucket
from dynamo.core.base.turn import NEVER_MS
from dynamo.core.values import dvv

RETRY_MS = 500
PUSHED_MS = 20  # pushed rows have most likely arrived after this long


class Copy:
    """A transfer that syncs one partition with `need` approved replicas."""

    __slots__ = (
        "allowed",
        "ask",
        "bytes",
        "differ",
        "met",
        "need",
        "owed",
        "partition",
        "retry",
        "rows",
        "stay",
        "walk",
    )

    def __init__(self, partition: int, need: int, stay: Collection[str]) -> None:
        self.partition = partition
        self.need = need
        self.stay = stay  # the remaining replicas, which must receive this node's rows
        self.owed: dict[str, dict[bytes, dvv.Context]] = {}  # peer -> unconfirmed pushed rows
        self.allowed: dict[str, None] = {}
        self.ask: dict[str, None] = {}  # peers to request roots from in the next step
        self.retry: dict[str, int] = {}  # peer that does not count yet -> when to ask it again
        self.differ: dict[str, None] = {}
        self.met: dict[str, None] = {}
        self.walk: Walk | None = None
        self.rows = 0
        self.bytes = 0


class Copies:
    """A node's partition transfers and their pending work."""

    def __init__(self, bytes_per_s: int, now_ms: int) -> None:
        self._bucket = TokenBucket(bytes_per_s, now_ms)
        self.of: dict[int, Copy] = {}
        self.done: dict[int, Copy] = {}  # partition -> completed transfer; cleared by `moves`
        # request -> (peer, transfers, deadline)
        self._asked: dict[int, tuple[str, list[Copy], int]] = {}
        self._parked: dict[int, Walk] = {}  # partition -> walk waiting for the rate limit

    def allow(self, partition: int, peer: str, need: int, stay: Collection[str]) -> None:
        """Approve `peer` as a source. If `need` is 0, no source is required."""
        copy = self.of.get(partition)
        if copy is None:
            copy = self.of[partition] = Copy(partition, need, stay)
        copy.need = need
        if peer and peer not in copy.allowed:
            copy.allowed[peer] = None
            copy.ask[peer] = None

    def again(self, partition: int) -> None:
        """Restart a partition's transfer after local rows were lost."""
        copy = self.of.get(partition)
        if copy is not None:
            self.drop(partition)
            for peer in copy.allowed or ("",):
                self.allow(partition, peer, copy.need, copy.stay)

    def drop(self, partition: int) -> None:
        """Cancel a transfer whose ownership record is obsolete."""
        self.of.pop(partition, None)
        self._parked.pop(partition, None)
        self.done.pop(partition, None)

    def per_second(self, now_ms: int) -> int:
        """The bytes received by partition transfers in the last second."""
        return self._bucket.per_second(now_ms)

    def whole(self) -> list[Copy]:
        """Complete the transfers that have synced with enough replicas."""
        found = [copy for copy in self.of.values() if len(copy.met) >= copy.need]
        for copy in found:
            self.drop(copy.partition)
            self.done[copy.partition] = copy
        return found

    # --- scheduling

    def questions(self, now_ms: int, known: Callable[[int], bool]) -> dict[str, list[Copy]]:
        """The roots to request from each peer. Partitions wait until their tree is `known`."""
        for req, (peer, copies, due_ms) in list(self._asked.items()):
            if now_ms >= due_ms:
                del self._asked[req]
                for copy in copies:
                    copy.ask[peer] = None
        found: dict[str, list[Copy]] = {}
        for copy in self.of.values():
            for peer, at_ms in list(copy.retry.items()):
                if now_ms >= at_ms:
                    del copy.retry[peer]
                    copy.ask[peer] = None
            for peer in copy.ask:
                if not known(copy.partition):
                    copy.retry[peer] = now_ms + RETRY_MS
                elif peer not in copy.met:
                    found.setdefault(peer, []).append(copy)
            copy.ask.clear()
        return found

    def asked(self, req: int, peer: str, copies: list[Copy], due_ms: int) -> None:
        self._asked[req] = (peer, copies, due_ms)

    def answered(self, req: int, sender: str) -> list[Copy]:
        """The transfers that a ROOTS_ARE response refers to, if any."""
        peer, copies, _ = self._asked.get(req, ("", [], 0))
        if peer != sender:
            return []
        del self._asked[req]
        return [copy for copy in copies if self.of.get(copy.partition) is copy]

    def found(self, copy: Copy, peer: str, equal: bool, evidence: bool, now_ms: int) -> None:
        """Record the result of comparing roots with a peer."""
        if not evidence:
            copy.retry[peer] = now_ms + RETRY_MS
        elif equal:
            copy.met[peer] = None
        else:
            copy.differ[peer] = None

    def walks(self, now_ms: int) -> list[Walk]:
        """The tree walks to start or resume now."""
        if self._bucket.ready_at_ms(now_ms) > now_ms:
            return []
        found = list(self._parked.values())
        self._parked.clear()
        for copy in self.of.values():
            if copy.walk is None and copy.differ:
                peer = next(iter(copy.differ))
                del copy.differ[peer]
                copy.walk = Walk(peer, copy.partition, copying=True)
                copy.walk.stays = peer in copy.stay
                found.append(copy.walk)
        return [walk for walk in found if self.alive(walk)]

    def alive(self, walk: Walk) -> bool:
        """Return whether a walk still belongs to an active transfer."""
        copy = self.of.get(walk.partition)
        return copy is not None and copy.walk is walk

    def answered_by(self, walk: Walk, now_ms: int) -> None:
        """Schedule a walk's next page or, after its last, recheck the other replicas."""
        copy = self.of[walk.partition]
        copy.rows += walk.rows
        copy.bytes += walk.bytes
        self._bucket.take(walk.bytes, now_ms)
        walk.rows = walk.bytes = 0
        if not walk.whole:
            self._parked[walk.partition] = walk
            return
        copy.walk = None
        wait_ms = 0 if walk.counts and not walk.moved else RETRY_MS
        if not wait_ms and walk.stays:
            wait_ms = self._wait_ms(copy, walk)
        if wait_ms:
            copy.retry[walk.peer] = now_ms + wait_ms
        else:
            copy.met[walk.peer] = None
        copy.ask.update(copy.differ)
        copy.differ.clear()

    def _wait_ms(self, copy: Copy, walk: Walk) -> int:
        """Return the delay before rechecking a peer, or 0 if it has all the pushed rows."""
        owed = copy.owed.get(walk.peer)
        if owed is None:
            owed = copy.owed[walk.peer] = {
                storage_key: sent for storage_key, (sent, _) in walk.pushed.items()
            }
            return PUSHED_MS if owed else 0
        before = len(owed)
        for storage_key, context in list(owed.items()):
            _, held = walk.pushed.get(storage_key, (context, context))  # the peer has it
            if all(held.get(actor, 0) >= n for actor, n in context.items()):
                del owed[storage_key]
        if not owed:
            return 0
        return PUSHED_MS if len(owed) < before else RETRY_MS

    def lost(self, walk: Walk, reachable: bool) -> None:
        """Retry a lost page, with another replica if this one is down."""
        copy = self.of[walk.partition]
        if reachable:
            self._parked[walk.partition] = walk
        else:
            copy.walk = None
            copy.ask[walk.peer] = None

    def next_due_ms(self, now_ms: int) -> int:
        """When work is next due, excluding pages in flight."""
        if not (self.of or self._asked or self._parked):
            return NEVER_MS  # the common case
        due = min((at for _, _, at in self._asked.values()), default=NEVER_MS)
        for copy in self.of.values():
            due = min(due, *copy.retry.values(), NEVER_MS)
            if copy.ask:
                due = now_ms
        if self._parked or any(c.differ and c.walk is None for c in self.of.values()):
            due = min(due, self._bucket.ready_at_ms(now_ms))
        return due
