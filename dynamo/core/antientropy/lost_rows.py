"""Recovery from rows lost to disk corruption.

An unreadable block loses a range of rows. The store drops them and reports the range from within
the call that found the corruption, possibly during a scan (see `storage.contract`). Recovery
therefore has three stages:

    on_loss   inside that call: marks partitions unsynced, and trees and put ids unknown, in memory
    persist   before a missing row is treated as absent, and before each commit: persists the loss
    run       between steps: updates the hint index

The lost keys are unknown, but the Merkle tree gives their number (`MerkleTrees.missing_rows`). By
space:

    OBJECTS      each affected partition is handled as for a corrupt row (see `Replica`)
    HINTS        anti-entropy with the target replicas is scheduled early
    IDS          this node cannot tell whether a put was applied
    DUE          the expiry index is rebuilt from the rows (see `expiry_rebuild`)
    TREES        the trees are rebuilt from the rows
    CORRUPT      unrepaired keys stay marked; after a restart, their partition is synced
    ASIDE        the rows kept for operator review are lost. In an outdated partition, they may have
                 been the only copies, so they count as lost rows
    COMPARED     a removed node compares its rows with the ring again

Anti-entropy fetches the rows that other replicas have, and `loss_outcome` checks whether that was
all of them. Reads of a range that no replica has fail (see `Replica.is_lost`).
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo.core.antientropy.exchange import Exchange
from dynamo.core.antientropy.loss_outcome import LossOutcomes, listed
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import (
    ASIDE,
    COMPARED,
    CORRUPT,
    DUE,
    EXPIRY,
    HINTS,
    IDS,
    OBJECTS,
    TREES,
)
from dynamo.core.base.storage_keys import partitions_between
from dynamo.core.base.trust import CORRUPTION, CURRENT
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.hints.hints import Hints
from dynamo.core.recovery.returning import ReturnCheck
from dynamo.core.rows.expiry_rebuild import ExpiryRebuilder
from dynamo.core.rows.replica import Replica

NAMES = {
    OBJECTS: "keys",
    HINTS: "hints",
    IDS: "put ids",
    DUE: "expiry index entries",
    EXPIRY: "unused expiry index entries",
    TREES: "trees",
    CORRUPT: "quarantined records",
    ASIDE: "quarantined keys",
    COMPARED: "the list of quarantined keys",
}
# If a loss spans more partitions, all of the store's actors are replaced at once instead of being
# retired per partition.
RETIRED_MAX = 16
LAPSED_MAX = 10_000

Loss = tuple[int, bytes, bytes | None]  # space, start, end


class LostRows:
    """Handles the key ranges that a store reports as lost."""

    def __init__(self, context: NodeContext) -> None:
        self._store = context.store
        self._cluster = context.component(ClusterState)
        self._replica = context.component(Replica)
        self._expiry_rebuilder = context.component(ExpiryRebuilder)
        self._hints = context.component(Hints)
        self._exchange = context.component(Exchange)
        self._returning = context.component(ReturnCheck)
        self._partitions = self._cluster.table.partitions
        self._reported: list[Loss] = []
        # Lost ranges of hints that have not been applied to the hint index yet.
        self._lost_hint_ranges: list[tuple[bytes, bytes | None]] = []
        self._outcomes = context.component(LossOutcomes)
        self._replica.handle_lost_rows = self.persist
        self._starting = True  # losses reported now were found before any row was read
        context.store.report_losses(self.on_loss)
        self.run()
        self._starting = False

    # --- loss reports from the store

    def on_loss(self, space: int, start: bytes, end: bytes | None) -> None:
        """Record lost rows, so that the rest of the step does not treat them as absent."""
        replica = self._replica
        self._reported.append((space, start, end))
        replica.has_lost_rows = True
        replica.deleted_spans.clear()
        if space in (OBJECTS, HINTS, IDS):
            replica.ids.mark_incomplete_in_memory()
        if space == OBJECTS or (self._starting and space in (CORRUPT, TREES)):
            for partition in partitions_between(start, end, self._partitions):
                if space == OBJECTS and (replica.trees.loaded or not self._starting):
                    replica.trees.forget(partition)
                elif space != CORRUPT:
                    replica.trees.begin(partition)
                if space != TREES and not self._is_sole_replica(partition):
                    replica.trust.report_corruption(partition)

    def _is_sole_replica(self, partition: int) -> bool:
        """Return whether this node is the partition's only remaining replica."""
        cluster = self._cluster
        owners = cluster.table.owners(partition)
        return owners == (cluster.name,) or (
            cluster.name in owners
            and all(x == cluster.name or cluster.is_force_removed(x) for x in owners)
        )

    # --- persistence

    def persist(self) -> None:
        """Persist the effects of reported losses. Safe to call during any row read."""
        replica = self._replica
        settled: dict[int, Callable[[bytes, bytes | None], None]] = {
            OBJECTS: self._lose_rows,
            IDS: replica.ids.restore_ids,
            DUE: self._lose_expiry_entries,
            CORRUPT: self._lose_corrupt,
            ASIDE: self._lose_quarantined,
            COMPARED: lambda start, end: self._returning.compare_again(),
            HINTS: lambda start, end: self._lost_hint_ranges.append((start, end)),
        }
        while self._reported:
            space, start, end = self._reported.pop(0)
            if space in (OBJECTS, HINTS, IDS):
                replica.ids.persist_incomplete()
            if space in settled:
                settled[space](start, end)
            replica.stats["ranges_lost"] += 1
            partition_ids = (
                partitions_between(start, end, self._partitions)
                if space not in (IDS, COMPARED)
                else range(0)
            )
            replica.events.append(("rows lost", NAMES[space] + listed(partition_ids, " in")))

    def _lose_rows(self, start: bytes, end: bytes | None) -> None:
        replica, partition_ids = self._replica, partitions_between(start, end, self._partitions)
        for partition in partition_ids:
            if not self._is_sole_replica(partition):
                replica.trust.report_partition(CORRUPTION, partition)
            self._outcomes.open(partition, start, end)
            replica.expiry_index.schedule_check(partition)
        if len(replica.identity.lost_prefixes) > LAPSED_MAX:
            replica.identity.lost_prefixes.clear()  # only needed while their puts are in flight
        replica.identity.lost_prefixes.update(
            dict.fromkeys(map(replica.identity.prefix, partition_ids))
        )
        if len(partition_ids) > RETIRED_MAX:
            replica.identity.new_incarnation()
        else:
            for partition in partition_ids:
                replica.identity.retire_after_rollback(partition, "rows lost")
        replica.ids.forget_for_range(start, end, partition_ids)
        self._outcomes.save()

    def _lose_expiry_entries(self, start: bytes, end: bytes | None) -> None:
        self._replica.expiry_index.lose(partitions_between(start, end, self._partitions))
        self._expiry_rebuilder.save_if_changed()

    def _lose_quarantined(self, start: bytes, end: bytes | None) -> None:
        trust = self._replica.trust
        for partition in partitions_between(start, end, self._partitions):
            is_owner = self._cluster.name in self._cluster.table.owners(partition)
            # The step that found the loss may have reinstated the remaining rows since.
            if is_owner and trust.freshness(partition) != CURRENT:
                self._outcomes.open(partition, start, end)
                self._replica.identity.begin_generation(partition)
        self._outcomes.save()

    def _lose_corrupt(self, start: bytes, end: bytes | None) -> None:
        for storage_key in self._replica.missing:
            inside = start <= storage_key and (end is None or storage_key < end)
            if inside and self._store.get(CORRUPT, storage_key) is None:
                self._store.put(CORRUPT, storage_key, b"")
        if self._starting:
            for partition in partitions_between(start, end, self._partitions):
                if not self._is_sole_replica(partition):
                    self._replica.trust.report_partition(CORRUPTION, partition)

    # --- between steps --------------------------------------------------------------------------

    def run(self) -> None:
        """Process all reported losses, including lost hints."""
        self.persist()
        while self._lost_hint_ranges:
            start, end = self._lost_hint_ranges.pop()
            self._hints.handle_lost_range(start, end)
            for name in self._exchange.peer_progress.peers:
                self._hints.request_repair(name)
            self.persist()
        self._replica.has_lost_rows = False
