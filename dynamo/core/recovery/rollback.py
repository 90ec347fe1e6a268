"""Detects that a node has restarted from an outdated disk, using boot numbers kept by its peers.

A store cannot detect a restored volume snapshot or a copy with preserved timestamps. The node would
reuse dots and lose acknowledged writes (D3).

Each run has a random ident and a number one above the last on disk. The number also rises every
BEAT_ROUNDS gossip rounds in which data was stored, because most snapshots are taken and restored
within one run. Whenever peers learn of it, it advances to the next block of 256, so an old disk
that restarts repeatedly in isolation stays below what they remember. Every node stores both fields
for every other node (`l/NAME`, see `items`). Losing only the writes since the last increment can go
undetected.

    a starts from a snapshot that says (4, y), so its item is (5, x)
    a -> b, c    its gossip hashes
    b, c -> a    a's item as they know it, (6, y), which reveals the rollback

A node that finds another run with an equal or higher number under its name takes the next number
and a new incarnation, which replaces all its actors. Until it has synced again, it does not count
in reads (X1) or vote on moves (V7). Two runs with the same number merge to `items.CONTESTED`, so
that neither is forgotten. The comparison uses the number with which this run began, because its
frames carry that one, and peers that remember a higher one drop them.

Initial members that lose their disks together confirm each other's numbers, which could then
overtake those that later members remember. They therefore skip to `items.GROWN` once a node joins.

A starting node serves no clients, counts in no reads and casts no votes until a majority of its
peers or of those in its site, or three of them, have sent their state. A single peer might have
missed the run in question. If too few respond within WAIT_MS, the node favours availability: it
serves with new actors (D1) and keeps asking. It does the same if no other site responds, because
all disks of its own site may have been rolled back together.

A store that is new or knows that it lost data already has new actors. It only takes a higher number
and does not wait, unless it may hold garbage-collected data (see `marks`). A process rolled back
together with its disk, such as a resumed virtual machine, cannot be detected.

Sources: Cassandra's generation; riak_kv#679, #1094.
"""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.frames import IDENT_BITS
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.trust import (
    EXPECTED_EMPTY,
    MUST_ASK,
    NEED_NOT_ASK,
    PEERS_REPLIED,
    PEERS_SILENT,
    REPLICAS_CHANGED,
    Disk,
    Phase,
    Transition,
)
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.gossip import Gossip
from dynamo.core.cluster.items import EPOCH_BITS, GROWN, Boot
from dynamo.core.cluster.ring import FIRST_VER, Ownership
from dynamo.core.paxos.acceptor import Ballots
from dynamo.core.quorum.levels import quorum
from dynamo.core.recovery.duplicates import DuplicateDetector
from dynamo.core.rows.replica import Replica

WAIT_MS = 1_000
BEAT_ROUNDS = 10
EMPTY_REPORT_MS = 3_600_000
PEERS_NEEDED = 3  # enough for any ring size, because each peer also has what others gossiped


class RollbackDetector:
    """Checks this run against the boot numbers that peers remember."""

    def __init__(self, context: NodeContext, ident: int) -> None:
        """`ident` consists of IDENT_BITS random bits."""
        self._context = context
        self._duplicates = context.component(DuplicateDetector)
        self._cluster = context.component(ClusterState)
        self._replica = context.component(Replica)
        self._ballots = context.component(Ballots)
        self._gossip = context.component(Gossip)
        self._trust = context.trust
        self._ident = ident
        self._partitions = context.config.partitions
        self.lost_boot: Boot | None = None  # the peers' record of a boot that this disk lost
        self._empty_since_ms = -1  # when the disk was found unexpectedly empty, or -1
        # Synced partitions whose moves this node may be about to learn of, and until when.
        self._maybe_moved: list[int] = []
        self._maybe_moved_until_ms = 0
        self._ownerships_at_start = list(self._cluster.table.ownerships)
        known = self._cluster.boots.get(context.name)
        self._begin(max(self._replica.identity.boot, known.number + 1 if known is not None else 1))
        self._beat_ms = BEAT_ROUNDS * context.config.gossip_ms
        self._beat_due_ms = context.started_ms + self._beat_ms
        self._wait_ms = min(WAIT_MS, context.config.suspicion_ms)
        self._due_ms = context.started_ms
        if self._trust.phase is Phase.CLAIMING:
            if not self._trust.has_new_actors:
                # The original may still use the old actors.
                self._replica.identity.new_incarnation()
            self._replica.identity.forget_former()
        else:
            self._begin_check(context.started_ms)

    def _begin_check(self, now_ms: int) -> None:
        """Start asking the peers, unless there is none or this disk has nothing to lose."""
        has_risk = self._trust.may_have_missed_gc or not self._trust.has_new_actors
        self._due_ms = now_ms + self._wait_ms
        self._advance(MUST_ASK if has_risk and self._others() else NEED_NOT_ASK)

    def _advance(self, transition: Transition) -> None:
        self._trust.report(transition)
        self._cluster.on_trust_changed()

    def _begin(self, number: int) -> None:
        self._context.boot = number << IDENT_BITS | self._ident
        self._set_number(number)

    def _set_number(self, number: int) -> None:
        self._replica.identity.set_boot(number)
        self._cluster.change("l/" + self._cluster.name, Boot(number, self._ident))
        self._item = self._cluster.boots[self._cluster.name]

    def _others(self) -> list[str]:
        return [name for name in self._cluster.table.members if name != self._cluster.name]

    def _enough_replied(self) -> bool:
        """Return whether enough peers have sent their state, of all or of this node's site."""
        others, sites = self._others(), self._cluster.sites
        near = sites.part(others, sites.of(self._cluster.name))
        return any(
            sum(name in self._gossip.replied for name in names)
            >= min(quorum(len(names)), PEERS_NEEDED)
            for names in (others, near if len(near) > 1 else ())
        )

    def _awaits_other_site(self) -> bool:
        """Return whether this node would continue its actors on the word of its own site alone."""
        others, sites = self._others(), self._cluster.sites
        far = [name for name in others if sites.of(name) != sites.of(self._cluster.name)]
        has_old_actors = not self._trust.confirmed and not self._trust.has_new_actors
        return has_old_actors and bool(far) and self._gossip.replied.keys().isdisjoint(far)

    def _has_listeners(self) -> bool:
        """Return whether any peer would record a boot number increment. If not, it is useless."""
        return not self._trust.is_asking or bool(self._gossip.replied)

    def _next_epoch(self) -> int:
        return ((self._item.number >> EPOCH_BITS) + 1) << EPOCH_BITS

    def _is_outgrown(self) -> bool:
        """Return whether other nodes have joined the ring after this one."""
        joined = self._cluster.joined_names
        return bool(joined) and self._cluster.name not in joined

    def run(self, now_ms: int) -> None:
        """Check for a rollback, and start serving once enough peers have responded."""
        self._duplicates.run(now_ms)
        trust = self._trust
        if trust.is_duplicate or self._duplicates.is_checking(now_ms):
            return
        if trust.phase is Phase.CLAIMING:
            self._begin_check(now_ms)
        if (other := self._unhandled_boot()) is not None:
            self._on_other_boot(other, now_ms)
        if self._maybe_moved:
            self._resync_moved_partitions(now_ms)
        if not trust.is_asking and self._item.number < GROWN << EPOCH_BITS and self._is_outgrown():
            self._set_number(GROWN << EPOCH_BITS)
        if self._has_listeners() and trust.has_new_data and now_ms >= self._beat_due_ms:
            trust.has_new_data = False
            self._beat_due_ms = now_ms + self._beat_ms
            self._set_number(self._item.number + 1 if trust.is_asking else self._next_epoch())
        if trust.is_asking:
            if self._enough_replied() and not self._awaits_other_site():
                self._set_number(self._next_epoch())
                self._advance(PEERS_REPLIED)
            elif not trust.confirmed and now_ms >= self._due_ms:
                self._replica.stats["started_unvouched"] += 1
                self._replica.identity.new_incarnation()
                self._advance(PEERS_SILENT)
        if self._duplicates.rival_claim is not None:
            self._supersede(self._duplicates.rival_claim, now_ms)
            self._duplicates.rival_claim = None
        self._report_if_empty()
        if trust.confirmed and self._cluster.confirmed:
            self._duplicates.admit(self._item.number, trust.is_asking, self.had_other_boot(now_ms))

    def _unhandled_boot(self) -> Boot | None:
        """Return a record of another run under this name whose number is not below this run's."""
        held, overtaken = self._cluster.boots[self._cluster.name], self._cluster.overtaken_boot
        if held is not self._item:
            return held
        is_other = (
            overtaken.number >= self._context.boot >> IDENT_BITS and overtaken.ident != self._ident
        )
        return overtaken if is_other else None

    def _supersede(self, claim: m.Claim, now_ms: int) -> None:
        """Supersede a duplicate process that has yielded but that the ring may still prefer."""
        if claim.number:
            self._note_if_empty(claim.number, now_ms)
        self._expect_moves(now_ms)
        # Writes sent to the other process are missing here.
        self._replica.identity.roll_back()
        self._ballots.forget(now_ms)
        self._begin(max(self._item.number, claim.number) + 1)
        self._cluster.raise_incarnation(claim.incarnation)
        self._gossip.announce_address()

    def _on_other_boot(self, held: Boot, now_ms: int) -> None:
        """Handle a record of another boot under this name with an equal or higher number."""
        self._note_if_empty(held.number, now_ms)
        self._expect_moves(now_ms)
        if not self._trust.has_new_actors:
            self.lost_boot = held
            self._replica.stats["rolled_back"] += 1
            self._replica.events.append(("rolled back", self._item.number, held.number))
            self._replica.identity.roll_back()
            self._ballots.forget(now_ms)
        self._begin(max(held.number, self._item.number) + 1)

    def _expect_moves(self, now_ms: int) -> None:
        self._maybe_moved = [*filter(self._trust.synced, range(self._partitions))]
        self._maybe_moved_until_ms = now_ms + self._beat_ms

    def _resync_moved_partitions(self, now_ms: int) -> None:
        """Discard sync status that may have been reached under the initial table (X1).

        Initial members that lose their disks together sync with each other, as on a first start.
        The current table may take several messages to arrive.

        A move that begins only now is no such reason. It may need this node's vote to replace a
        dead replica, without which the node could not sync again.
        """
        unmoved = []
        for partition in self._maybe_moved:
            ownership = self._cluster.table.ownerships[partition]
            if self._ballots.held(partition).promised == ownership.ver > FIRST_VER:
                continue  # this node has agreed to the move
            if self._has_first_replicas(partition, ownership):
                unmoved.append(partition)
            elif self._trust.synced(partition):
                self._trust.resync(REPLICAS_CHANGED, partition)
        self._maybe_moved = unmoved if now_ms < self._maybe_moved_until_ms else []

    def _has_first_replicas(self, partition: int, ownership: Ownership) -> bool:
        """Return whether the replicas of the initial table still serve a partition's reads."""
        if ownership.ver <= FIRST_VER:
            return True
        first = self._ownerships_at_start[partition]
        return first.ver == FIRST_VER and set(first.readers) == set(ownership.readers)

    def _note_if_empty(self, number: int, now_ms: int) -> None:
        """Take another run with this boot number for evidence that an empty disk replaced one."""
        is_undecided = self._trust.is_unexpectedly_empty and self._empty_since_ms < 0
        if is_undecided and not self._may_be_clone(number):
            self._empty_since_ms = now_ms

    def _may_be_clone(self, number: int) -> bool:
        """Return whether another run may have started from a copy of this run's disk.

        A clone has another address. Replicas that remembered an earlier disk would have reported it
        before they synced with this one, unless it is known only to members that joined later.
        """
        return (
            self._duplicates.has_seen_other_address
            and self._replica.ledger.has_filled_all(self._cluster.table)
            and not self._item.number < GROWN << EPOCH_BITS <= number
        )

    def _report_if_empty(self) -> None:
        """Warn of an empty disk, unless it is expected because this node is not a member."""
        cluster = self._cluster
        is_unreported = self._empty_since_ms >= 0 and self._trust.disk is Disk.EMPTY
        if cluster.has_departed(cluster.name) or (
            cluster.confirmed and not cluster.is_member(cluster.name)
        ):
            self._trust.report(EXPECTED_EMPTY)
            self._empty_since_ms = -1
        elif is_unreported and cluster.is_member(cluster.name):
            self._replica.identity.record_empty_start()
            self._replica.events.append(("began empty", cluster.name))

    @property
    def may_have_first_table(self) -> bool:
        """Whether this node replaced a disk in a grown ring, and may yet learn of its moves."""
        is_grown = self._item.number >= GROWN << EPOCH_BITS
        return bool(self._maybe_moved) and is_grown and self._replica.identity.began_empty

    @property
    def has_first_disk(self) -> bool:
        """Whether this node has the ring's state, which shows no earlier disk under its name."""
        return (
            self._cluster.confirmed
            and self._unhandled_boot() is None
            and self.lost_boot is None
            and self._empty_since_ms < 0
            and not self._replica.identity.began_empty
        )

    def had_other_boot(self, now_ms: int) -> bool:
        """Return whether this run has found that its disk was replaced or rolled back."""
        return self.lost_boot is not None or self.began_empty(now_ms)

    def began_empty(self, now_ms: int) -> bool:
        """Return whether an existing node restarted with an empty disk.

        This is reported for an hour, which allows time for a refill or an investigation.
        """
        return self._empty_since_ms >= 0 and now_ms - self._empty_since_ms < EMPTY_REPORT_MS

    def next_due_ms(self) -> int:
        """When `run` is next due if no message arrives."""
        due_ms = self._duplicates.next_due_ms()
        if self._trust.claims_only:
            return due_ms
        if not self._trust.confirmed:
            return min(due_ms, self._due_ms)
        return (
            min(due_ms, self._beat_due_ms)
            if self._has_listeners() and self._trust.has_new_data
            else due_ms
        )
