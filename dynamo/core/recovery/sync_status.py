"""Tracks which partitions are synced, so that a missing key can be reported as absent (X1).

A replica that is new, wiped or has quarantined a record is unsynced and does not count toward R. It
becomes synced after matching roots or completing a walk with max(R, N-W+1) other synced replicas,
or with all the others. Every acknowledged write is on W replicas, so one of these has it. The peers
must be synced because two wiped replicas also have equal roots. They are counted per site (Z3). A
forcibly removed replica is not waited for, or this node could never vote to replace it.

A peer reports its sync status with its roots and again with each page, because reading a page may
reveal corruption. Two other things are transferred with the rows:

  - Superseded put ids (D5), without which a retry would become a sibling of its replacement.
    They are buffered (`buffer_ids`) until that peer's rows have arrived (`apply_ids`). Otherwise a
    read could return neither the old value nor the new one. If the peer is unsynced by then, it
    may have lost a row that superseded one of them, so they are fetched a second time.
  - Paxos promises (V7). Only peers with the same ownership record count; if the records
    differ, the older one is updated first.

A replica that has missed a purge has quarantined its rows (see `marks`), and an empty one has none.
Both are OUTDATED (see `trust`), and comparing them with each other proves nothing. Each waits for
one of two results:

  - It completes a sync with a current replica. Its rows stay in quarantine.
  - All other replicas report that they missed the purge too. It then reinstates its rows (see
    `quarantined_keys`), and syncs with the others once they have done so. It keeps reporting that
    it was outdated until then, so that they do not mistake it for a current replica.

Invariant
  Y10 A replica reinstates its rows only if no other replica is current. Until it has done so, or
      has synced with a current replica, neither it nor a replica like it reports a key as absent.

Source: CASSANDRA-2434 (a replica that answers for what it never received).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Any

import msgspec

from dynamo.core.base.messages import Malformed
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.trust import (
    CURRENT,
    CURRENT_REPLICA,
    IS_OUTDATED,
    REPLICAS_CHANGED,
    Partition,
)
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.goals import concurrent_tasks
from dynamo.core.cluster.items import LEFT
from dynamo.core.cluster.ring import Ownership, OwnershipTable, partition_range
from dynamo.core.paxos.acceptor import Ballots
from dynamo.core.paxos.rules import AcceptorState
from dynamo.core.quorum import sites
from dynamo.core.rows.put_ids import IDS_PER_RESPONSE_MAX, PUT_ID_BYTES
from dynamo.core.rows.replica import Replica

FRESHNESS_MS = 5_000  # how long a peer's report counts. An unsynced replica asks twice a second


def parse_outdated(rows: list[Any] | None) -> dict[int, int]:
    """Return the freshness of a peer's partitions that are not current. Raises `Malformed`."""
    try:
        return dict(msgspec.convert(rows, list[tuple[int, int]])) if rows else {}
    except msgspec.ValidationError as error:
        raise Malformed(f"outdated is a list of [partition, freshness]: {error}") from None


class SyncStatus:
    """Tracks the peers that each unsynced partition has synced with.

    `DiskTrust` alone decides whether a partition counts. `unsynced` holds the syncs in progress, in
    the order in which they began, and only for the partitions of which this node is a replica.
    """

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._me = context.name
        self.stats = context.stats
        self._turn = context.turn
        self._trust = context.trust
        self._cluster = context.component(ClusterState)
        self._table = context.component(OwnershipTable)
        self._replica = context.component(Replica)
        self._ballots = context.component(Ballots)
        # Unsynced partition -> the replicas it has synced with so far -> whether each was synced.
        self.unsynced: dict[int, dict[str, bool]] = {}
        # Unsynced partition -> the peers that have since sent their promises (V7).
        self._ballots_from: dict[int, dict[str, None]] = {}
        # Outdated partition -> replica -> its latest freshness, and when it reported that.
        self._freshness: dict[int, dict[str, tuple[int, int]]] = {}
        # Outdated partitions without a current replica -> the next storage key to reinstate.
        self.to_reinstate: dict[int, bytes] = {}
        # (partition, peer) -> the peer's superseded put ids
        self._buffered_ids: dict[tuple[int, str], dict[bytes, None]] = {}
        self._second_fetches: dict[tuple[int, str], bool] = {}  # -> whether it is still needed

    def check(self) -> None:
        """Assert that no partition is synced while its sync is still in progress."""
        assert not any(map(self._trust.synced, self.unsynced)), "X1: it would count too early"

    def needs_sync_with(self, partition: int, name: str) -> bool:
        """Return whether an unsynced partition still needs to sync with this replica."""
        return name not in self.unsynced.get(partition, (name,)) and name in self._table.owners(
            partition
        )

    def awaited(self, partition_ids: Iterable[int]) -> Counter[str]:
        """The number of unsynced partitions waiting for each replica."""
        return Counter(
            name
            for partition in partition_ids
            if partition in self.unsynced
            for name in self._table.owners(partition)
            if name != self._me
            and self.needs_sync_with(partition, name)
            and not self._ballots.is_force_removed(name)
        )

    def review(self) -> None:
        """Stop waiting for replicas that an operator has written off."""
        for partition in list(self.unsynced):
            self._check_synced(partition)

    def serve_unsynced(self) -> None:
        """Count partitions toward R that wait only for other sites, until the node restarts.

        They stay unsynced for every other purpose, so they cast no votes and still sync later.
        """
        sites = self._table.sites
        for partition, synced_with in self.unsynced.items():
            own = sites.part(self._table.owners(partition), sites.of(self._me))
            if all(x == self._me or x in synced_with or sites.is_force_removed(x) for x in own):
                self._trust.override(partition)

    def mark_unsynced(self, partition: int) -> None:
        """Begin the sync of a partition that is unsynced, discarding any earlier progress."""
        self.unsynced[partition] = {}
        self._ballots_from[partition] = {}
        self._forget_freshness(partition)
        for name in (
            self._table.owners(partition) if self._buffered_ids or self._second_fetches else ()
        ):
            self._buffered_ids.pop((partition, name), None)
            self._second_fetches.pop((partition, name), None)
        self._check_synced(partition)

    def record_sync(self, partition: int, peer: str, peer_synced: bool, freshness: int) -> None:
        """Record a completed sync with `peer`. `peer_synced` says whether that peer was synced.

        A sync started before the partition became unsynced does not count, because it does not
        restore lost promises (V7).
        """
        synced_with = self.unsynced.get(partition)
        if synced_with is None or peer not in self._ballots_from[partition]:
            return
        if self._turn.is_paused and self._lacks_ids(partition, peer):
            del self._buffered_ids[partition, peer]  # ask again, because they expire
            return
        is_doubtful = not peer_synced and (partition, peer) not in self._second_fetches
        if is_doubtful and self._lacks_ids(partition, peer):
            self._second_fetches[partition, peer] = True
            return
        if self._is_outdated(partition):
            if freshness != CURRENT or peer not in self._table.owners(partition):
                return
            self._trust.report_partition(CURRENT_REPLICA, partition)
            self._forget_freshness(partition)
        elif freshness == IS_OUTDATED and self._trust.freshness(partition) != CURRENT:
            return  # the peer has yet to reinstate its rows
        self.apply_ids(partition, peer)
        synced_with[peer] = peer_synced
        self._check_synced(partition)

    def _check_synced(self, partition: int) -> None:
        synced_with, owners = self.unsynced[partition], self._table.owners(partition)
        if not synced_with and not self._cluster.confirmed:
            return  # the initial table may list this node alone, although replicas have been added
        if self._is_outdated(partition):
            if {None, CURRENT}.isdisjoint(self._others_freshness(partition)):
                self.to_reinstate.setdefault(partition, partition_range(partition)[0])
            return
        if any(synced_with.values()):
            synced_with = dict.fromkeys(self._left_concurrently(owners), False) | synced_with
        if sites.has_resynced(self._config, self._table.sites, owners, self._me, synced_with):
            del self.unsynced[partition], self._ballots_from[partition]
            self._trust.report_sync(partition)
            self._replica.ledger.mark_synced(partition)
            self.stats["arcs_synced"] += 1

    def _left_concurrently(self, owners: Iterable[str]) -> list[str]:
        """The replicas that left the ring under a table that has lost against a concurrent change.

        They have handed over their rows and will never respond, so waiting would block the
        partition permanently.
        """
        left = [name for name in owners if self._cluster.status(name) == LEFT]
        return left if left and concurrent_tasks(self._cluster) else []

    def follow(self, partition: int, before: Ownership, ownership: Ownership) -> None:
        """Update a partition's sync status after an ownership change."""
        synced = self._trust.synced(partition)
        if self._me in ownership.readers:
            if partition in self.unsynced:
                self._check_synced(partition)
            elif not synced:
                self.mark_unsynced(partition)
            return
        # After a switch, the outgoing replica stays synced for the others until the move ends.
        gains = self._me in ownership.next and ownership.ver != before.ver
        if synced and (gains or self._me not in self._table.writers(partition)):
            self._trust.report_partition(REPLICAS_CHANGED, partition)
        self.unsynced.pop(partition, None)
        self._ballots_from.pop(partition, None)
        self._forget_freshness(partition)

    # --- outdated replicas ------------------------------------------------------------------------

    def _is_outdated(self, partition: int) -> bool:
        return self._trust.partitions[partition] is Partition.OUTDATED

    def record_freshness(self, partition: int, peer: str, freshness: int, at_ms: int) -> None:
        """Record whether another replica of an outdated partition is current."""
        if partition in self.unsynced and self._is_outdated(partition):
            self._freshness.setdefault(partition, {})[peer] = freshness, at_ms
            if freshness == CURRENT:  # it may have reported an empty disk that was the wrong one
                self.to_reinstate.pop(partition, None)
            self._check_synced(partition)

    def _others_freshness(self, partition: int) -> list[int | None]:
        """The freshness of each other replica, or None if it has not reported that recently."""
        since_ms = self._turn.now_ms - FRESHNESS_MS
        reports = self._freshness.get(partition, {})
        recent = {name: x for name, (x, at_ms) in reports.items() if at_ms >= since_ms}
        return [
            recent.get(name)
            for name in self._table.owners(partition)
            if name != self._me and not self._ballots.is_force_removed(name)
        ]

    def may_have_only_copies(self, partition: int) -> bool:
        """Return whether a partition's quarantined rows may yet be reinstated."""
        is_waiting = partition in self.unsynced and self._is_outdated(partition)
        return is_waiting and CURRENT not in self._others_freshness(partition)

    def _forget_freshness(self, partition: int) -> None:
        self._freshness.pop(partition, None)
        self.to_reinstate.pop(partition, None)

    # --- ids of superseded puts ---------------------------------------------------------------

    def needs_ids(self, partition: int, name: str) -> bool:
        """Return whether this peer's superseded put ids are still needed.

        They are fetched once, since later ones arrive with writes. Scanning 50,000 ids per request
        would take a seventh of the peer's time.
        """
        at = partition, name
        is_wanted = at not in self._buffered_ids or self._second_fetches.get(at, False)
        return is_wanted and self.needs_sync_with(partition, name)

    def buffer_ids(self, sender: str, rows: list[Any], copied: dict[int, Any]) -> None:
        """Buffer a peer's superseded put ids for partitions that are unsynced or in `copied`."""
        wanted = {**copied, **self.unsynced}
        self._buffered_ids = {at: ids for at, ids in self._buffered_ids.items() if at[0] in wanted}
        for row in rows:
            if type(row) is not list or list(map(type, row)) != [int, list]:
                raise Malformed("ids are [arc, [put id, ...]]")
            partition, put_ids = row
            if any(type(put_id) is not bytes or len(put_id) != PUT_ID_BYTES for put_id in put_ids):
                raise Malformed("put ids must be 16 bytes long")
            if partition in wanted:
                self._buffered_ids[partition, sender] = dict.fromkeys(
                    put_ids[:IDS_PER_RESPONSE_MAX]
                )
                if (partition, sender) in self._second_fetches:
                    self._second_fetches[partition, sender] = False

    def buffered_ids(self, partition: int, sender: str) -> Collection[bytes]:
        """A peer's buffered put ids, which have not been applied yet."""
        return self._buffered_ids.get((partition, sender), ())

    def _lacks_ids(self, partition: int, sender: str) -> bool:
        """Return whether `apply_ids` would write anything."""
        known = self._replica.superseded_ids
        return any(put_id not in known for put_id in self.buffered_ids(partition, sender))

    def apply_ids(self, partition: int, sender: str) -> None:
        """Apply a peer's buffered put ids, now that all its rows have arrived."""
        self._second_fetches.pop((partition, sender), None)
        for put_id in self._buffered_ids.pop((partition, sender), ()):
            self._replica.ids.remember(put_id, partition)

    # --- promises -------------------------------------------------------------------------------

    def ballot(self, partition: int) -> list[int]:
        """This node's epoch and Paxos state, for an unsynced replica."""
        return [partition, *self._table.ownerships[partition].epoch, *self._ballots.held(partition)]

    def merge_ballots(self, sender: str, ballots: list[Any]) -> dict[int, None]:
        """Merge a peer's promises for unsynced partitions.

        Returns the partitions whose epochs differ. They must sync again once the ownership records
        agree.
        """
        other: dict[int, None] = {}
        for row in ballots:
            if type(row) is not list or list(map(type, row)) != [int] * 7:
                raise Malformed("ballots are [arc, ver, phase, promised, about, ballot, kill]")
            partition, ver, phase, *held = row
            if partition not in self.unsynced:
                continue
            if self._table.ownerships[partition].epoch == (ver, phase):
                self._ballots.learn(partition, AcceptorState(*held))
                self._ballots_from[partition][sender] = None
            else:
                other[partition] = None
        return other
