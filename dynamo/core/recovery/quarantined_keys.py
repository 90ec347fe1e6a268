"""Data that exists only on this node and needs an operator's decision.

A process has one of two kinds.

*Unreplicated*: writes accepted by a duplicate process before it yielded (see `duplicates`). A write
exists only here if its hints for all other replicas are still pending.

*Quarantined*: values that may have been deleted. A member missed a garbage collection because its
disk was outdated (`marks`). Once the partition is synced, values that the cluster already knows are
dropped in the background. If no replica of the partition is current, its rows are reinstated
instead (`sync_status`). A removed node quarantines everything (`returning`). The remaining values
wait for a command:

    STATUS "aside"             lists them in pages; `dynamo import` can add them as siblings
    CHANGE "aside" do=offer    restores them as rows, which replicate normally
    CHANGE "aside" do=forget   purges them. Without `force`, it refuses if they may be reinstated

On a removed node, these cover only its recent writes, unless the cursor starts with ALL or the
change has `all`.
"""

from __future__ import annotations

from base64 import b64encode
from collections import Counter
from collections.abc import Iterator
from typing import Any

from dynamo.core.base import reports
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.row_budget import RowBudget, rewrite_pause_ms
from dynamo.core.base.spaces import ASIDE, HINTS
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.base.trust import NO_CURRENT_REPLICA
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.cluster.ring import partition_range
from dynamo.core.coordinator.visibility import Visibility
from dynamo.core.hints.hints import Hints
from dynamo.core.recovery.marks import SweepMarks
from dynamo.core.recovery.returned_nodes import COMPARED_ALL
from dynamo.core.recovery.returning import ReturnCheck
from dynamo.core.recovery.sync_status import SyncStatus
from dynamo.core.rows.quarantine import (
    clock_of,
    delete_quarantined,
    has_live_value,
    take_reinstated,
    without_covered,
)
from dynamo.core.rows.replica import HINT_PARTITION, Replica
from dynamo.core.values import dvv
from dynamo.core.values.touches import is_extension

ALL = "all "
PAGE_ROWS = 5_000
# Rows checked per step, and the pause afterwards that leaves time for client requests.
STEP_ROWS, PAUSE_MS = 200, 20
BATCH_KEYS = 1_000  # keys restored or purged per request; the caller repeats it
RECHECK_MS = 5_000  # delay before rechecking partitions that were unsynced

KeyValues = list[tuple[bytes, list[dvv.Value]]]


class QuarantinedKeys:
    """Counts, lists, restores and purges the data kept for operator review."""

    def __init__(self, context: NodeContext) -> None:
        self._store = context.store
        self._sync_status = context.component(SyncStatus)
        self._trust = context.trust
        self._replica = context.component(Replica)
        self._hints = context.component(Hints)
        self._marks = context.component(SweepMarks)
        self._cluster = context.component(ClusterState)
        self._returning = context.component(ReturnCheck)
        self._visibility = context.component(Visibility)
        self._count = 0  # of the keys in ASIDE, as of the last scan
        self._counts: Counter[int] = Counter()  # the same, by partition
        self._at = b""
        self._counted: Counter[int] = Counter()  # found so far in the current scan
        self._saw_unsynced = False  # the current scan has met an unsynced partition
        self._is_recheck = False  # the quarantine is unchanged since the last scan
        self._due_ms: int | None = 0
        self._reinstated = 0  # keys of the current partition
        self._reinstate_due_ms = 0
        # Where a restore or purge continues. A scan from the start would read past every row that
        # it has deleted.
        self._resolve_at = b""

    # --- quarantined keys

    @property
    def count(self) -> int:
        """The number of keys that are offered to operators by default."""
        return self._returning.count if self._returning.is_active else self._count

    @property
    def moved(self) -> int:
        """How many keys of a member were not compared with a replica, because it is not one."""
        me, owners = self._cluster.name, self._cluster.table.owners
        return sum(keys for partition, keys in self._counts.items() if me not in owners(partition))

    def run(self, now_ms: int) -> None:
        """Count the kept rows and drop those that the cluster already has."""
        if self._returning.is_active:
            self._due_ms = None
        elif self._sync_status.to_reinstate:
            if now_ms >= self._reinstate_due_ms:
                self._reinstate_batch()
                self._reinstate_due_ms = now_ms + rewrite_pause_ms(self._store)
            self._restart_scan(self._reinstate_due_ms)
        elif self._marks.has_work:
            self._marks.has_work = False
            self._restart_scan(now_ms)
        if self._due_ms is None or now_ms < self._due_ms:
            return
        if not self._count_batch():
            self._due_ms = now_ms + PAUSE_MS
            return
        self._count, self._counts = self._counted.total(), self._counted
        waits = self._saw_unsynced
        self._restart_scan(now_ms + RECHECK_MS)
        self._is_recheck = True
        if not waits:
            self._due_ms = None

    def _count_batch(self) -> bool:
        """Count or drop the next rows, and return whether they were the last."""
        budget = RowBudget(self._store, STEP_ROWS)
        if not self._is_recheck:
            return self._count_range(budget, None)
        for partition in sorted(self._counts):
            start, end = partition_range(partition)
            if self._at >= end:
                continue
            self._at = max(self._at, start)
            if self._is_unsynced(partition):  # reading its rows again would slow down their sync
                self._saw_unsynced, self._counted[partition] = True, self._counts[partition]
            elif not self._count_range(budget, end):
                return False
            self._at = end
        return True

    def _count_range(self, budget: RowBudget, end: bytes | None) -> bool:
        for storage_key, record in budget.scan(ASIDE, self._at, end):
            partition, self._at = partition_of_storage_key(storage_key), storage_key + b"\0"
            if self._is_unsynced(partition):
                self._saw_unsynced = True
            elif not has_live_value(self._uncovered(storage_key, record, budget)):
                delete_quarantined(self._store, storage_key)
                continue
            self._counted[partition] += 1
        return not budget.is_spent

    def _is_unsynced(self, partition: int) -> bool:
        is_owner = self._cluster.name in self._cluster.table.ownerships[partition].current
        return is_owner and not self._trust.counts_toward_r(partition)

    def _reinstate_batch(self) -> None:
        """Return the next rows to service, of partitions that have no current replica."""
        pending, budget = self._sync_status.to_reinstate, RowBudget(self._store, STEP_ROWS)
        for partition, start in list(pending.items()):
            for storage_key, record in budget.scan(ASIDE, start, partition_range(partition)[1]):
                pending[partition] = storage_key + b"\0"
                if clock := take_reinstated(self._store, storage_key, record):
                    budget.spend(len(self._replica.obj(storage_key)))
                    self._replica.merge(partition, storage_key, dvv.encode(clock))
                    self._reinstated += 1
            if budget.is_spent:
                return
            del pending[partition]
            self._trust.resync(NO_CURRENT_REPLICA, partition)
            if self._reinstated:
                self._replica.events.append(("reinstated", partition, self._reinstated))
            self._reinstated = 0

    def _restart_scan(self, due_ms: int) -> None:
        self._at, self._counted, self._saw_unsynced, self._due_ms = b"", Counter(), False, due_ms
        self._is_recheck = False

    def _uncovered(self, storage_key: bytes, record: bytes, budget: RowBudget) -> dvv.Clock:
        obj = self._replica.obj(storage_key)
        budget.spend(len(obj))
        return without_covered(clock_of(storage_key, record), dvv.decode(obj))

    def next_due_ms(self) -> int | None:
        """When `run` is next due, or None once all rows are checked."""
        return self._due_ms

    # --- operator interface

    @property
    def duplicate_writes(self) -> int:
        """How many hints of the first page exist only here. At least 1 if there are more pages."""
        if not self._trust.is_duplicate:
            return 0
        rows, cursor = self._page(b"", PAGE_ROWS)
        return max(len(rows), 1 if cursor else 0)

    def page(self, after: str) -> reports.AsidePage | reports.Error:
        """One page of keys and values. `after` is the previous page's "next" cursor."""
        try:
            start = bytes.fromhex(after.removeprefix(ALL))
        except ValueError:
            return {"error": f"{after[:40]!r} is not a valid page cursor"}
        rows, at = self._page(start, PAGE_ROWS, after.startswith(ALL))
        return {
            "rows": [self._row_report(storage_key, values) for storage_key, values in rows],
            "next": at.hex(),
        }

    def _row_report(self, storage_key: bytes, values: list[dvv.Value]) -> reports.AsideRow:
        """Report those of a row's listed values that a reader of the whole row would see."""
        full = full_key_of(storage_key)
        visible = self._visibility.values_for_key(full, self._clock(storage_key))
        listed = {value[dvv.PUT_ID] for value in values}
        shown = [value for value in visible if value[dvv.PUT_ID] in listed]
        has_delete = any(x[dvv.FLAGS] & dvv.TOMBSTONE and not is_extension(x) for x in values)
        return {
            "key": full.hex(),
            "deleted": has_delete or not shown,
            "values": [
                (b64encode(value[dvv.PAYLOAD]).decode("ascii"), value[dvv.EXPIRES_MS])
                for value in shown
            ],
        }

    def _clock(self, storage_key: bytes) -> dvv.Clock:
        """Return the row from which `_scan` takes a key's values."""
        if self._trust.is_duplicate:
            return dvv.decode(self._hints.peek(storage_key) or self._replica.obj(storage_key))
        if self._returning.is_active:
            return dvv.decode(self._replica.obj(storage_key))
        return clock_of(storage_key, self._store.get(ASIDE, storage_key) or b"")

    def _page(self, start: bytes, limit: int, outdated: bool = False) -> tuple[KeyValues, bytes]:
        """Scan up to `limit` rows. Return the keys found and a cursor, which is b"" at the end."""
        rows: KeyValues = []
        budget = RowBudget(self._store, limit)
        for storage_key, values in self._scan(start, budget, outdated):
            start = storage_key + b"\0"
            if values:
                rows.append((storage_key, values))
        return rows, start if budget.is_spent else b""

    def _scan(
        self, start: bytes, budget: RowBudget, outdated: bool
    ) -> Iterator[tuple[bytes, list[dvv.Value]]]:
        if self._trust.is_duplicate:
            for storage_key, _ in budget.scan(HINTS, start):
                yield storage_key, self._unreplicated_values(storage_key, budget)
        elif self._returning.is_active:
            yield from self._returning.scan(start, budget, outdated)
        else:
            for storage_key, record in budget.scan(ASIDE, start):
                yield storage_key, dvv.values_of(self._uncovered(storage_key, record, budget))

    def _unreplicated_values(self, storage_key: bytes, budget: RowBudget) -> list[dvv.Value]:
        """Return the values written through this process, unless another replica has them."""
        row, partition, replica = (
            self._hints.row(storage_key),
            partition_of_storage_key(storage_key),
            self._replica,
        )
        # Replicas are counted and not named, because they may have changed since the write.
        others = min(
            len(names) - (self._cluster.name in names)
            for names in self._cluster.table.write_sets(partition)
        )
        if row is None or len(row.hint_targets) < others:
            return []
        obj = row.obj or replica.obj(storage_key)
        budget.spend(len(obj) - len(row.obj))
        return [
            value
            for actor, _, values in (dvv.decode(obj) if obj else ())
            if values
            and (
                replica.identity.is_own(partition, actor)
                or replica.identity.is_own(HINT_PARTITION, actor)
            )
            for value in values
        ]

    def change(self, body: dict[str, Any]) -> reports.AsideResult:
        """Restore or purge the next batch. Raises Refusal if that is not possible."""
        me, what = self._cluster.name, body.get("do")
        if self._trust.is_duplicate:
            raise Refusal(
                f"this process is a duplicate of {me} and can only export its writes",
                "dynamo quarantine > taken.jsonl, dynamo import taken.jsonl",
                code="wrong_state",
            )
        if what not in ("forget", "offer"):
            raise Refusal(f"unknown action {what!r}: the choices are offer and forget")
        if self._cluster.turn.is_paused:
            raise Refusal(f"{me} has no disk space left: free some space", code="not_ready")
        if self._trust.is_withdrawn:
            raise Refusal(
                f"{me} is still moving its outdated rows into quarantine",
                "dynamo health --wait 10m",
                code="not_ready",
            )
        self._cluster.turn.sync = True
        if self._returning.is_active:
            return self._change_after_removal(what == "offer", bool(body.get("all")))
        if what == "forget" and not body.get("force") and self._may_have_only_copies():
            raise Refusal(
                f"{me} has not reached a current replica of some quarantined keys, so it may have "
                "their only copies",
                "start the nodes that are down, then dynamo quarantine",
                code="not_ready",
            )
        done = self._resolve_batch(offer=what == "offer")
        self._count = max(0, self._count - done)
        if not list(self._store.scan(ASIDE, self._resolve_at, limit=1)):
            self._resolve_at = b""  # rows may have been added before it since an interrupt
        more = bool(self._resolve_at or list(self._store.scan(ASIDE, limit=1)))
        self._restart_scan(self._cluster.turn.now_ms + RECHECK_MS if more else 0)
        return {"node": me, "keys": done, "more": more}

    def _may_have_only_copies(self) -> bool:
        undecided = filter(self._sync_status.may_have_only_copies, self._sync_status.unsynced)
        return any(self._store.keys(ASIDE, *partition_range(x), 1) for x in undecided)

    def _change_after_removal(self, offer: bool, outdated: bool) -> reports.AsideResult:
        me, returning = self._cluster.name, self._returning
        if returning.state != COMPARED_ALL:
            raise Refusal(
                f"{me} is still comparing its keys with the ring: try again soon", code="not_ready"
            )
        done, more = returning.restore(outdated) if offer else returning.purge(outdated, BATCH_KEYS)
        return {"node": me, "keys": done, "more": more}

    def _resolve_batch(self, offer: bool) -> int:
        """Restore (if `offer`) or purge the next batch, and count the keys that `page` lists."""
        budget, done = RowBudget(self._store, BATCH_KEYS), 0
        for storage_key, record in budget.scan(ASIDE, self._resolve_at):
            self._resolve_at = storage_key + b"\0"
            done += bool(dvv.values_of(self._uncovered(storage_key, record, budget)))
            clock = clock_of(storage_key, record) if offer else []
            if clock:
                self._replica.merge(
                    partition_of_storage_key(storage_key), storage_key, dvv.encode(clock)
                )
            delete_quarantined(self._store, storage_key)
        return done
