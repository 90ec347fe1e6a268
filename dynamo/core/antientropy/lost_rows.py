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
    ASIDE        the rows kept for operator review are lost
    PURGED       removed nodes cannot be told which keys were deleted

Anti-entropy repairs a partition that has another replica. With one node or N=1, the keys are lost:
reads report them absent at once, and the loss is reported until an operator accepts it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

import msgspec

from dynamo.core.antientropy.exchange import Exchange
from dynamo.core.base import reports
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import (
    ASIDE,
    CORRUPT,
    DUE,
    EXPIRY,
    HINTS,
    IDS,
    META,
    OBJECTS,
    PURGED,
    TREES,
)
from dynamo.core.base.storage_keys import partitions_between
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.hints.hints import Hints
from dynamo.core.rows.expiry_rebuild import ExpiryRebuilder
from dynamo.core.rows.replica import Replica
from dynamo.core.tombstones.deletions import DeletionLog

KEY = b"gaps"
LATEST_KEY = b"latest loss"
NAMES = {
    OBJECTS: "keys",
    HINTS: "hints",
    IDS: "put ids",
    DUE: "expiry index entries",
    EXPIRY: "unused expiry index entries",
    TREES: "trees",
    CORRUPT: "quarantined records",
    ASIDE: "quarantined keys",
    PURGED: "records of purged keys",
}
# If a loss spans more partitions, all of the store's actors are replaced at once instead of being
# retired per partition.
RETIRED_MAX = 16
LAPSED_MAX = 10_000
SHOWN_MAX = 8  # maximum partitions listed in one log line
UNCOUNTED = -1

Loss = tuple[int, bytes, bytes | None]  # space, start, end


class PartitionLoss(NamedTuple):
    """A partition's number of lost keys, or UNCOUNTED, and whether the loss is permanent."""

    keys: int
    permanent: bool


_decode = msgspec.msgpack.Decoder(dict[int, PartitionLoss]).decode


class LostRows:
    """Tracks a store's lost rows and their repair."""

    def __init__(self, context: NodeContext) -> None:
        self._store = context.store
        self._cluster = context.component(ClusterState)
        self._replica = context.component(Replica)
        self._expiry_rebuilder = context.component(ExpiryRebuilder)
        self._hints = context.component(Hints)
        self._exchange = context.component(Exchange)
        self._deletions = context.component(DeletionLog)
        self._partitions = self._cluster.table.partitions
        self._reported: list[Loss] = []
        # Lost ranges of hints that have not been applied to the hint index yet.
        self._lost_hint_ranges: list[tuple[bytes, bytes | None]] = []
        self.partition_ids: dict[int, PartitionLoss] = _decode(
            context.store.get(META, KEY) or b"\x80"
        )
        self._turn = context.turn
        self.latest_ms = int.from_bytes(context.store.get(META, LATEST_KEY) or b"", "big")
        # Partition being recounted -> number of keys lost earlier, or UNCOUNTED.
        self._counting: dict[int, int] = {}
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
        if space in (OBJECTS, HINTS, IDS):
            replica.ids.mark_incomplete_in_memory()
        if space == OBJECTS or (self._starting and space in (CORRUPT, TREES)):
            for partition in partitions_between(start, end, self._partitions):
                if space == OBJECTS and (replica.trees.loaded or not self._starting):
                    replica.trees.forget(partition)
                elif space != CORRUPT:
                    replica.trees.begin(partition)
                if space != TREES and not self._is_sole_replica(partition):
                    replica.identity.mark_unsynced(partition)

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
            PURGED: lambda start, end: self._deletions.lose(),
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
                if space not in (IDS, PURGED)
                else range(0)
            )
            replica.events.append(("rows lost", NAMES[space] + _listed(partition_ids, " in")))

    def _lose_rows(self, start: bytes, end: bytes | None) -> None:
        replica, partition_ids = self._replica, partitions_between(start, end, self._partitions)
        for partition in partition_ids:
            if not self._is_sole_replica(partition):
                replica.identity.set_synced(partition, False)
            self._open(partition)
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
                replica.identity.retire(partition, "rows lost")
        replica.ids.forget_for_range(start, end, partition_ids)
        self._save()

    def _open(self, partition: int) -> None:
        known = self.partition_ids.get(partition, PartitionLoss(0, False))
        exact = self._replica.trees.unknown.get(partition) is not None
        self._counting.setdefault(partition, known.keys if exact else UNCOUNTED)
        self.partition_ids[partition] = known._replace(keys=UNCOUNTED)

    def _lose_expiry_entries(self, start: bytes, end: bytes | None) -> None:
        self._replica.expiry_index.lose(partitions_between(start, end, self._partitions))
        self._expiry_rebuilder.save_if_changed()

    def _lose_corrupt(self, start: bytes, end: bytes | None) -> None:
        for storage_key in self._replica.missing:
            inside = start <= storage_key and (end is None or storage_key < end)
            if inside and self._store.get(CORRUPT, storage_key) is None:
                self._store.put(CORRUPT, storage_key, b"")
        if self._starting:
            for partition in partitions_between(start, end, self._partitions):
                if not self._is_sole_replica(partition):
                    self._replica.identity.set_synced(partition, False)

    def _save(self) -> None:
        self._store.put(META, KEY, msgspec.msgpack.encode(self.partition_ids))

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

    def update_counts(self) -> None:
        """Update the loss counts and find the partitions that have been repaired."""
        replica, trees = self._replica, self._replica.trees
        if not self.partition_ids:
            trees.missing_rows.clear()
            return
        before = dict(self.partition_ids)
        counted = [partition for partition in self._counting if trees.known(partition)]
        for partition in counted:
            lost = self._counting.pop(partition)
            if lost != UNCOUNTED:
                self.partition_ids[partition] = self.partition_ids[partition]._replace(
                    keys=lost + trees.missing_rows.pop(partition, 0)
                )
        repaired: list[int] = []
        for partition, loss in before.items():
            if partition not in self._counting and (partition in counted or not loss.permanent):
                self._classify(partition, repaired)
        if repaired:
            replica.events.append(("rows back", _listed(repaired)))
        permanent = {
            partition: loss for partition, loss in self.partition_ids.items() if loss.permanent
        }
        is_new = any(before[partition] != loss for partition, loss in permanent.items())
        if is_new or (permanent and not self.latest_ms):
            self.latest_ms = max(self._turn.wall_ms, self.latest_ms + 1)
            self._store.put(META, LATEST_KEY, self.latest_ms.to_bytes(8, "big"))
        if is_new:
            replica.events.append(("rows gone", _count(permanent) + _listed(permanent, " of")))
        if self.partition_ids != before:
            self._save()

    def _classify(self, partition: int, repaired: list[int]) -> None:
        """Classify a recounted partition as repaired, permanently lost or awaiting repair."""
        keys, permanent = self.partition_ids[partition]
        if not keys:
            del self.partition_ids[partition]
        elif permanent or self._is_sole_replica(partition):
            self.partition_ids[partition] = PartitionLoss(keys, True)
        elif self._cluster.name not in self._cluster.table.owners(partition):
            del self.partition_ids[partition]
        elif self._exchange.sync_status.counts(partition):
            del self.partition_ids[partition]
            repaired.append(partition)

    # --- operator interface

    def accept(self) -> None:
        """Stop reporting permanent losses that an operator has acknowledged."""
        self.partition_ids = {
            partition: loss for partition, loss in self.partition_ids.items() if not loss.permanent
        }
        self._save()

    def view(self) -> reports.Losses:
        """Report the lost keys, both recoverable and permanent."""
        return {
            "healing": _loss_report(
                {partition: x for partition, x in self.partition_ids.items() if not x.permanent}
            ),
            "gone": _loss_report(
                {partition: x for partition, x in self.partition_ids.items() if x.permanent}
            ),
        }


def _loss_report(losses: dict[int, PartitionLoss]) -> reports.Loss:
    """Summarise losses. `counted` is true if `keys` is exact rather than a lower bound."""
    counts = [loss.keys for loss in losses.values()]
    return {
        "keys": sum(max(0, count) for count in counts),
        "counted": UNCOUNTED not in counts,
        "arcs": sorted(losses),
    }


def _count(losses: dict[int, PartitionLoss]) -> str:
    """Format the number of lost keys for a message."""
    report = _loss_report(losses)
    if not report["keys"]:
        return "an unknown number of keys"
    return f"{report['keys']}{'' if report['counted'] else ' or more'} keys"


def _listed(partition_ids: Collection[int], how: str = "") -> str:
    """Format a list of partitions, prefixed with `how`. Return "" if there are none."""
    if not partition_ids:
        return ""
    shown = ", ".join(map(str, sorted(partition_ids)[:SHOWN_MAX]))
    more = f" and {len(partition_ids) - SHOWN_MAX} more" if len(partition_ids) > SHOWN_MAX else ""
    return (
        f"{how} partitions {shown}{more}".strip() if not how else f"{how} partitions {shown}{more}"
    )
