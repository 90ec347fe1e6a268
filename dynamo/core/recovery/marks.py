"""Detects that this disk missed a garbage collection.

A rolled-back disk (see `rollback`) may hold values whose tombstones were purged. Replicating them
would undo the deletes. Each collection is therefore numbered with a *mark*:

    SWEEP   carries a mark above all earlier ones, which each node persists before responding
    BURY    replicas record the first of the two sweeps' marks as `c/PARTITION`, with the purge

Invariant
  Y5  A node that missed a sweep that led to a purge does not serve, push or offer its existing rows
      of that partition. It keeps them for operator review and refills from the other replicas,
      unless all of them have missed it too (see `sync_status`).

Such a node first *withdraws* all its rows, which needs no disk space: it rejects requests and
exchanges no row. It then moves the outdated ones into quarantine (see `outdated_rows`). It records
a partition's mark only after its last row, so a crash or a backup in between repeats the work.

Every member responds before a purge, so an intact disk's marks are never below the cluster's. A
joining node starts `AHEAD` above them, because a node that does not yet know it may be running a
sweep.

A sole replica keeps its rows because it cannot be refilled; it may have lost only its marks to
corruption. A node that missed a sweep may have an outdated table too, or none, so it ignores a
pushed mark. It gets that mark in a gossip exchange, together with the partition's ownership record.

A node may learn of a missed collection at any time, so it exchanges rows only with peers whose
marks it has seen (see `row_gate`). Until that is true of every member, it blocks sweeps and does
not record them: among outdated disks, their marks could hide the collection. An empty disk is
treated alike, because it may have been filled from an outdated one.

The values that were written since the node started stay in service. Those of its own new actors are
known for certain. Others, including those from before a further restart, are recognised by their
timestamps. These must also be later than the latest purge, whose time spreads with the marks,
because the image may have been taken while the node was comparing.

Initial members that create the ring again (see `bootstrap`) purge without asking later members. A
later member that has compared its marks therefore moves all further sweeps above `items.GROWN`, and
ignores collections below it. In turn, such a ring's nodes keep what was written since their disks
were empty, unless the original ring has purged since.
"""

from __future__ import annotations

import re
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.row_budget import rewrite_pause_ms
from dynamo.core.base.spaces import META
from dynamo.core.base.trust import QUARANTINE_COMPLETED, QUARANTINE_NEEDED
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.gossip import Gossip
from dynamo.core.cluster.items import GROWN
from dynamo.core.coordinator.requests import Operations
from dynamo.core.recovery.outdated_rows import OutdatedRows
from dynamo.core.recovery.row_gate import RowGate, mark_number
from dynamo.core.rows.quarantine import EntryTest, written_ms
from dynamo.core.rows.replica import HINT_PARTITION, Replica
from dynamo.core.values import dvv

AHEAD = 1_000
CLOCK_ERROR_MS = 30_000  # a timestamp further in the future says nothing about the age of a value
MARK_MAX = 1 << 40
KEY = b"swept/"
PURGED_AT = b"last purge"
CREATED_AT = b"created at"
SKIPPED = b"skipped to grown"
_MARK_ITEM = re.compile(r"c/([0-9]{1,5})")


def collected(cluster: ClusterState, partition: int) -> int:
    """The mark of a partition's latest garbage collection, or 0 if there was none."""
    mark = cluster.collected.get(str(partition))
    return 0 if mark is None else mark.number


class SweepMarks:
    """The latest sweep that this store took part in, per partition."""

    def __init__(self, context: NodeContext) -> None:
        self._store = context.store
        self._cluster = context.component(ClusterState)
        self._replica = context.component(Replica)
        self._trust = trust = context.trust
        self._gossip = context.component(Gossip)
        self._gossip.on_state = self._on_state
        self._gossip.needs_bucket = self._is_missed_mark
        self._gossip.purged_ms = int.from_bytes(context.store.get(META, PURGED_AT) or b"", "big")
        self._gate = context.component(RowGate)
        self._operations = context.component(Operations)
        self._swept = {
            int.from_bytes(key[len(KEY) :], "big"): int.from_bytes(mark, "big")
            for key, mark in context.store.scan(META, KEY, KEY + b"\xff" * 3)
        }
        self._above: dict[int, int] = {}  # marks that other nodes have issued or may be using
        self._base = int.from_bytes(context.store.get(META, b"swept") or b"", "big")
        # Collections below this mark cannot have been missed.
        self._lowest = 0 if context.store.get(META, SKIPPED) is None else GROWN
        if context.store.undeleted:
            self._forget_all()
        # An old store has no record of the collections from before its first sweep.
        for partition in list(self._cluster.newly_collected):
            if partition not in self._swept and collected(self._cluster, partition) <= self._base:
                del self._cluster.newly_collected[partition]
        self.has_work = False  # rows were quarantined
        self._move_due_ms = 0  # the next step of a quarantine
        self._outdated = OutdatedRows(context, began_empty=not self._base)
        # A store that has seen no sweep waits for its peers only if it may be outdated, like a
        # backup from before any delete. Waiting makes the node miss writes, which then need hints.
        trust.may_have_missed_gc = bool(self._swept or (self._base and trust.has_new_actors))

    def next_mark(self, partition: int) -> int:
        """The mark for a sweep that this node leads."""
        return self.floor(partition) + 1

    def floor(self, partition: int) -> int:
        """The value that a new sweep's mark must exceed."""
        base = max(self._base, self._lowest)
        return max(base, self._swept.get(partition, 0), self._above.get(partition, 0))

    def raise_floor(self, partition: int, mark: int) -> None:
        """Make later sweeps exceed a mark that another node has seen."""
        self._above[partition] = max(mark, self._above.get(partition, 0))

    def record_sweep(self, partition: int, mark: int) -> None:
        """Persist a sweep's mark before responding to it."""
        self._swept[partition] = mark
        self._store.put(META, KEY + partition.to_bytes(2, "big"), mark.to_bytes(8, "big"))

    @property
    def is_comparing(self) -> bool:
        """Whether a member may still reveal a missed collection, so that no sweep may count."""
        return self._gate.is_comparing

    def record_purge(self, partition: int, mark: int) -> None:
        """Publish that this replica has purged rows after the sweep `mark`."""
        if self._cluster.merge(f"c/{partition}", [mark]):
            self._set_purge_time(self._cluster.turn.wall_ms)

    def _on_state(self, sender: str, message: m.Items, sent_at_ms: int) -> None:
        self._gate.on_state(sender, message, sent_at_ms)
        is_earlier = message.purged_ms <= self._gossip.purged_ms
        if self._cluster.newly_collected and not (is_earlier and self.is_comparing):
            self._set_purge_time(message.purged_ms)

    def _is_missed_mark(self, key: Any, item: Any) -> bool:
        """Whether a gossip item is the mark of a sweep that this disk has not recorded."""
        match = _MARK_ITEM.fullmatch(key) if type(key) is str else None
        return match is not None and mark_number(item) > self._swept.get(int(match[1]), 0)

    def _set_purge_time(self, wall_ms: int) -> None:
        if wall_ms > 0:  # it may decrease, so that a wrong clock has no lasting effect
            self._gossip.purged_ms = wall_ms
            self._store.put(META, PURGED_AT, wall_ms.to_bytes(8, "big"))

    def _forget_all(self) -> None:
        """Forget all sweeps, because rows from before them may have reappeared on this disk.

        A zero mark is stored per partition, so that the node checks with its peers at every start.
        """
        self._base, self._lowest = 1, 0
        self._store.delete(META, SKIPPED)
        self._store.put(META, b"swept", self._base.to_bytes(8, "big"))
        for partition in range(self._cluster.table.partitions):
            self.record_sweep(partition, 0)
        self._cluster.newly_collected.update(dict.fromkeys(map(int, self._cluster.collected)))

    def run(self) -> None:
        """Withdraw the rows if a partition missed a collection, and quarantine the next of them."""
        cluster = self._cluster
        self._gate.begin()
        if not self._base and cluster.confirmed and cluster.is_member(cluster.name):
            latest = max((mark.number for mark in cluster.collected.values()), default=0)
            self._base = latest + AHEAD
            self._store.put(META, CREATED_AT, max(0, cluster.turn.wall_ms).to_bytes(8, "big"))
            self._store.put(META, b"swept", self._base.to_bytes(8, "big"))
        if cluster.has_departed(cluster.name):  # all its rows are quarantined (see `returning`)
            cluster.newly_collected.clear()
            self._outdated.pending.clear()
        is_current = not self.is_comparing and not cluster.newly_collected
        if not self._lowest and is_current and cluster.name in cluster.joined_names:
            self._lowest = GROWN
            self._store.put(META, SKIPPED, b"")
        # A store that has forgotten its sweeps serves its rows until it meets a peer.
        has_met_peer = self._gate.has_heard or self._gate.has_missed
        is_alone = not has_met_peer and len(cluster.member_names) > 1
        if cluster.newly_collected and not (is_alone and self.is_comparing):
            self._check_collections()
        if self._trust.is_withdrawn and not cluster.turn.is_paused:
            self._move_rows()

    def quarantine_due_ms(self) -> int | None:
        """Return when `run` will quarantine more rows, or None if it has none or no space."""
        turn = self._cluster.turn
        if not self._trust.is_withdrawn or turn.is_paused:
            return None
        return max(turn.now_ms + 1, self._move_due_ms)

    @property
    def partitions_left(self) -> int:
        """The number of partitions whose rows are withdrawn, and have yet to be quarantined."""
        if not self._trust.is_withdrawn:
            return 0
        return len(self._outdated.pending.keys() | self._missed_collections())

    def _missed_collections(self) -> dict[int, int]:
        """The marks of the new collections whose sweeps this disk has missed, by partition."""
        return {
            partition: mark
            for partition in self._cluster.newly_collected
            if (mark := collected(self._cluster, partition)) > self._swept.get(partition, 0)
            and mark >= self._lowest
        }

    def _check_collections(self) -> None:
        missed = self._missed_collections()
        if missed and self._cluster.turn.is_paused:  # check again when there is disk space
            if not self._trust.is_withdrawn:
                self._withdraw()
            return
        has_missed = False
        for partition, mark in missed.items():
            has_missed |= self._on_missed_collection(partition, mark)
        self._cluster.newly_collected.clear()
        if has_missed:
            self._withdraw()

    def _on_missed_collection(self, partition: int, mark: int) -> bool:
        """Handle a collection whose sweep this disk missed. Return whether rows may be outdated."""
        # A collection up to the base may have been in progress when this disk became a member. A
        # later one shows that the members that it knew of were outdated too.
        may_be_outdated = self.is_comparing or 0 < self._base < mark
        if may_be_outdated and self._has_others(partition):
            self._quarantine(partition)
        if partition not in self._outdated.pending:
            self.record_sweep(partition, mark)
        elif partition not in self._swept:
            self.record_sweep(partition, 0)  # so that the next run does not ignore the collection
        self._cluster.turn.sync = True
        return may_be_outdated

    def _quarantine(self, partition: int) -> None:
        self._outdated.add(partition, self._recent_entries(partition))

    def _withdraw(self) -> None:
        self._trust.report(QUARANTINE_NEEDED)
        self._cluster.on_trust_changed()
        self._operations.expire(lambda op: True)  # they may hold copies of the rows
        self._gate.close()

    def _move_rows(self) -> None:
        now_ms = self._cluster.turn.now_ms
        if now_ms < self._move_due_ms:
            return
        self._move_due_ms = now_ms + rewrite_pause_ms(self._store)
        for partition in self._outdated.advance():
            self.record_sweep(partition, collected(self._cluster, partition))
            self.has_work = self._cluster.turn.sync = True
        if not self._outdated.pending:
            self._trust.report(QUARANTINE_COMPLETED)
            self._cluster.on_trust_changed()

    def _has_others(self, partition: int) -> bool:
        """Return whether another replica could refill the partition after a quarantine."""
        cluster = self._cluster
        writers = cluster.table.writers(partition)
        return any(name != cluster.name and not cluster.has_departed(name) for name in writers)

    def _recent_entries(self, partition: int) -> EntryTest:
        """A test for the clock entries that have a value from after this node started."""
        identity = self._replica.identity
        own = identity.new_prefixes(partition) + identity.new_prefixes(HINT_PARTITION)
        since_ms = max(self._gate.since_ms, self._gossip.purged_ms)
        created_ms = int.from_bytes(self._store.get(META, CREATED_AT) or b"", "big")
        is_before_growth = self._base < GROWN <= collected(self._cluster, partition)
        if is_before_growth and 0 < self._gossip.purged_ms < created_ms:
            since_ms = self._gossip.purged_ms  # this disk is younger than every purge
        until_ms = self._cluster.turn.wall_ms + CLOCK_ERROR_MS

        def is_recent(entry: dvv.Entry) -> bool:
            actor, _, values = entry
            return actor.startswith(own) or any(
                since_ms <= written_ms(x) <= until_ms for x in values
            )

        return is_recent
