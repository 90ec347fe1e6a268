"""Moves the rows and hints of partitions that missed a purge into quarantine, in bounded steps.

The node's rows are withdrawn meanwhile (see `marks`), so nothing else changes them. Each partition
is read in three passes:

    ASIDE     marks the rows that were in quarantine before, which must never be reinstated
    OBJECTS   moves the rows. Its first commit stores that the partition is OUTDATED
    HINTS     moves the hints

No progress is stored. After a crash, the passes are repeated, except for the first one in a
partition that is OUTDATED: it would mark the rows that have just been moved.
"""

from __future__ import annotations

from dataclasses import dataclass

from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.row_budget import RowBudget
from dynamo.core.base.spaces import ASIDE, HINTS, OBJECTS
from dynamo.core.base.trust import PURGE_MISSED, Partition
from dynamo.core.cluster.ring import partition_range
from dynamo.core.hints.hints import Hints
from dynamo.core.rows.quarantine import EntryTest, mark_earlier
from dynamo.core.rows.replica import Replica


@dataclass
class _Move:
    """The progress of one partition."""

    partition: int
    is_recent: EntryTest
    space: int = ASIDE  # of the current pass
    at: bytes = b""
    rows: int = 0
    hints: int = 0
    has_recent_rows: bool = False


class OutdatedRows:
    """The partitions whose rows have yet to be moved."""

    def __init__(self, context: NodeContext, began_empty: bool) -> None:
        self._config = context.config
        self._store = context.store
        self._trust = context.trust
        self._stats = context.stats
        self._events = context.events
        self._replica = context.component(Replica)
        self._hints = context.component(Hints)
        self._began_empty = began_empty
        self.pending: dict[int, _Move] = {}

    def add(self, partition: int, is_recent: EntryTest) -> None:
        """Begin a partition, or begin it again. Its recent entries stay in service."""
        self.pending[partition] = _Move(partition, is_recent)

    def advance(self) -> list[int]:
        """Move the next rows, and return the partitions that are now complete."""
        budget, complete = RowBudget(self._store, self._config.exchange_rows), []
        while self.pending and not budget.is_spent:
            move = next(iter(self.pending.values()))
            self._continue_pass(move, budget)
            if budget.is_spent:
                break
            if move.space == ASIDE:
                self._mark_outdated(move.partition)
                move.space, move.at = OBJECTS, b""
            elif move.space == OBJECTS:
                move.space, move.at = HINTS, b""
            else:
                self._finish(move)
                complete.append(move.partition)
                budget.spend(0, rows=1)
        return complete

    def _continue_pass(self, move: _Move, budget: RowBudget) -> None:
        if move.space == ASIDE and self._trust.partitions[move.partition] is Partition.OUTDATED:
            return
        start, end = partition_range(move.partition)
        for storage_key, record in budget.scan(move.space, move.at or start, end):
            move.at = storage_key + b"\0"
            if move.space == ASIDE:
                mark_earlier(self._store, storage_key)
                continue
            if move.space == HINTS:
                move.hints += self._hints.quarantine(storage_key, move.is_recent)
            elif self._replica.quarantine(storage_key, record, move.is_recent):
                move.rows += 1
                self._stats["rows_set_aside"] += 1
            # A small row or hint may have been merged with a large one.
            kept, aside = (self._store.get(x, storage_key) or b"" for x in (OBJECTS, ASIDE))
            budget.spend(max(0, len(kept) + len(aside) - len(record)))
            move.has_recent_rows |= bool(kept)

    def _mark_outdated(self, partition: int) -> None:
        replica = self._replica
        is_unused = self._began_empty and not self._trust.synced(partition)
        if not is_unused or self._store.keys(OBJECTS, *partition_range(partition), 1):
            replica.trees.begin(partition)
            replica.ids.mark_incomplete(partition)
            # The recorded final counters are as old as the rows.
            replica.identity.begin_generation(partition)
        self._trust.resync(PURGE_MISSED, partition)

    def _finish(self, move: _Move) -> None:
        del self.pending[move.partition]
        self._replica.trees.drop(move.partition)
        if move.has_recent_rows:
            self._replica.trees.begin(move.partition)
        self._replica.ledger.forget_counts(move.partition)
        if move.rows or move.hints:
            self._events.append(("set aside", move.partition, move.rows, move.hints))
