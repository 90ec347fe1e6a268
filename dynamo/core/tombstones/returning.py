"""Decides which rows a returning removed node may hand over.

The node missed garbage collections (Y5). Deleted values must not reappear, but writes that it
accepted in isolation should be kept. It asks all replicas what they purged (see `deletions`), page
by page:

    not deleted, and at least one replica is certain    offer the row
    deleted, and the row has nothing newer              drop the row
    deleted, and the row supersedes the delete          offer the row
    deleted concurrently                                keep for review: it may be a put sent
                                                        to both sides and deleted on one
    no replica is certain                               keep unknown values for review

A partition is offered, and the collection's mark recorded, only after all its rows are checked.
Another collection or a restart begins the check again.

Invariant
  Y6  A removed node hands over nothing that was deleted by a participant in a collection that it
      missed.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo.core.base import messages as m
from dynamo.core.base.background_requests import RESEND_MS, RequestIds
from dynamo.core.base.messages import Malformed, Message
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import UP, FailureDetector
from dynamo.core.cluster.ring import Ownership
from dynamo.core.hints.hints import Hints
from dynamo.core.rows.quarantine import has_live_value, superseded_part, without_covered
from dynamo.core.rows.replica import Replica
from dynamo.core.tombstones.deletions import DELETED, DELETED_NO_CLOCK, NOT_DELETED, REPORT_MS
from dynamo.core.tombstones.marks import MARK_MAX, SweepMarks
from dynamo.core.tombstones.quarantined_keys import QuarantinedKeys
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES

PAGE_BYTES = 1 << 20
WAIT_MS = 200
STEP_ROWS = 2_000  # maximum rows scanned per step to build the next request
# A key costs a replica about 20 µs, which delays its clients. 10,000 keys/s take 20% of its time.
PAGE_ROWS = 200
PAUSE_MS = 20


class _KeyReport(NamedTuple):
    """The replicas' merged report on a key."""

    deleted: int
    known: dvv.Clock
    gone: dvv.Clock  # the deleted or superseded part of `known`


UNKNOWN = _KeyReport(NOT_DELETED, [], [])


class _Page:
    """A page of one partition's keys, and the replicas' reports on them."""

    __slots__ = (
        "due_ms",
        "keys",
        "knows",
        "mark",
        "ownership",
        "partition",
        "reports",
        "req",
        "waiting",
    )

    def __init__(
        self, req: int, partition: int, mark: int, ownership: Ownership, keys: dict[bytes, None]
    ) -> None:
        self.req = req
        self.partition = partition
        self.mark = mark
        self.ownership = ownership
        self.keys = keys
        self.waiting = dict.fromkeys(ownership.current)
        self.due_ms = 0
        self.knows = False  # some replica has the full history since the removal
        self.reports: dict[bytes, _KeyReport] = {}


class ReturnCheck:
    """Checks the partitions in which a removed node missed a garbage collection."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._outbox = context.outbox
        self.stats = context.stats
        self._quarantined_keys = context.component(QuarantinedKeys)
        self._marks = context.component(SweepMarks)
        self._hints = context.component(Hints)
        self._detector = context.component(FailureDetector)
        self._replica = context.component(Replica)
        self._cluster = context.component(ClusterState)
        self._seq = context.request_id_base | RequestIds.RETURNING
        self._due_ms = 0
        self._report_ms = 0
        self._reported = 0  # quarantined key count last reported to the members
        # (partition, mark, cursor) of the current check. A later mark restarts it, because the
        # newly collected keys may be in pages already checked.
        self._at = (-1, 0, b"")
        self._page: _Page | None = None

    # --- schedule ---------------------------------------------------------------------------------

    def run(self, now_ms: int) -> None:
        """Query the replicas and classify the rows once all have responded."""
        if not self._cluster.has_departed(self._cluster.name):
            return
        if now_ms < self._due_ms and self._quarantined_keys.count == self._reported:
            return
        self._due_ms = self._report_ms = self._report(now_ms)
        if not self._marks.missed:
            return
        page = self._page
        if page is not None and not self._is_current(page):
            page = self._page = None
            self._at = (-1, 0, b"")
        if page is not None and not page.waiting:
            self._classify(page)
            self._page = None
            self._due_ms = min(self._due_ms, now_ms + PAUSE_MS)
            return
        if page is None:
            page = self._page = self._next_page()
        if page is None:
            self._due_ms = min(self._due_ms, now_ms + WAIT_MS)
        else:
            self._ask(page, now_ms)
            self._due_ms = min(self._due_ms, page.due_ms)

    def next_due_ms(self) -> int | None:
        """Return when `run` next has work, or None on a member."""
        return self._due_ms if self._cluster.has_departed(self._cluster.name) else None

    def _report(self, now_ms: int) -> int:
        """Report the quarantined key count to the members, for operators. Return when next due."""
        if now_ms < self._report_ms and self._quarantined_keys.count == self._reported:
            return self._report_ms
        if self._quarantined_keys.count or self._reported:
            for name in self._cluster.table.names:
                if self._detector.state(name) == UP:
                    self._outbox.append((name, self._request(0, 0, [])))
        self._reported = self._quarantined_keys.count
        return now_ms + REPORT_MS

    def _request(self, req: int, partition: int, keys: list[bytes]) -> Message:
        wait_ms = min(RESEND_MS, self._config.background_timeout_ms)
        ver, phase = self._cluster.table.ownerships[partition].epoch
        mark, kept = self._marks.last_sweep(partition), self._quarantined_keys.count
        return m.AskDeleted(req, wait_ms, partition, ver, phase, mark, kept, keys)

    # --- one page ---------------------------------------------------------------------------------

    def _is_current(self, page: _Page) -> bool:
        """Return whether the page's ownership record and collection mark are still current."""
        ownership = self._cluster.table.ownerships[page.partition]
        return ownership is page.ownership and self._marks.missed.get(page.partition) == page.mark

    def _may_ask(self, partition: int) -> bool:
        ownership = self._cluster.table.ownerships[partition]
        return (
            bool(ownership.current)
            and not ownership.next
            and not self._hints.has_pending(partition)  # hints are converted to rows first
            and all(self._detector.state(name) == UP for name in ownership.current)
        )

    def _next_page(self) -> _Page | None:
        """Return the next page of keys with live values, completing partitions that have none."""
        missed, left, most = self._marks.missed, STEP_ROWS, self._config.exchange_rows
        begun, mark, upto = self._at
        partition_ids = [begun] if missed.get(begun) == mark else []
        for partition in dict.fromkeys([*partition_ids, *missed]):
            if not self._may_ask(partition):
                continue
            low, end = ring.partition_range(partition)
            at = upto if partition in partition_ids else low
            while left > 0:
                rows = self._replica.rows(at, end, min(PAGE_ROWS, most), PAGE_BYTES)
                left -= 1 + len(rows)
                if not rows:
                    self._marks.mark_checked(partition)
                    break
                at = rows[-1][0] + b"\0"
                self._at = (partition, missed[partition], at)
                keys = {
                    storage_key: None
                    for storage_key, record in rows
                    if has_live_value(dvv.decode(record[CHECKSUM_BYTES:]))
                }
                if keys:
                    self._seq += 1
                    ownership = self._cluster.table.ownerships[partition]
                    return _Page(self._seq, partition, missed[partition], ownership, keys)
            if left <= 0:
                break
        return None

    def _ask(self, page: _Page, now_ms: int) -> None:
        if now_ms >= page.due_ms:
            page.due_ms = now_ms + min(RESEND_MS, self._config.background_timeout_ms)
            request = self._request(page.req, page.partition, list(page.keys))
            self._outbox += [(name, request) for name in page.waiting]

    def on_deleted(self, sender: str, message: m.DeletedAre, sent_at_ms: int) -> None:
        """Handle a replica's list of deleted keys."""
        if not 0 <= message.arc < self._config.partitions or message.mark >= MARK_MAX:
            raise Malformed("DELETED_ARE has an invalid partition or mark")
        self._marks.on_collection(message.arc, message.mark)
        self._due_ms = 0
        page = self._page
        if page is None or page.req != message.req or sender not in page.waiting:
            return
        for row in message.rows:
            if type(row) is not list or list(map(type, row)) != [bytes, int, bytes, bytes]:
                raise Malformed("DELETED_ARE is a list of [storage key, deleted, known, gone]")
            if row[0] not in page.keys or not NOT_DELETED <= row[1] <= DELETED_NO_CLOCK:
                raise Malformed("DELETED_ARE has an unrequested key or an invalid status")
        reports = [
            (storage_key, _KeyReport(status, *map(dvv.decode, clocks)))
            for storage_key, status, *clocks in message.rows
        ]
        for storage_key, one in reports:
            other = page.reports.get(storage_key, UNKNOWN)
            page.reports[storage_key] = _KeyReport(
                max(one.deleted, other.deleted),
                dvv.merge(one.known, other.known),
                dvv.merge(one.gone, other.gone),
            )
        page.knows = page.knows or bool(message.knows)
        del page.waiting[sender]

    def _classify(self, page: _Page) -> None:
        """Keep the rows that can be handed over, and quarantine or drop the others."""
        for storage_key in page.keys:
            record = self._replica.record(storage_key)
            if not record:
                continue
            mine = dvv.decode(record[CHECKSUM_BYTES:])
            deleted, known, gone = page.reports.get(storage_key, UNKNOWN)
            seen = deleted == DELETED and _covers(mine, gone)
            if page.knows and (seen or deleted == NOT_DELETED):
                continue
            left = without_covered(mine, known)
            if has_live_value(left):
                # Unless the key was deleted, keep the whole row. If values that the replicas still
                # hold were removed, a restore would supersede them.
                self._quarantined_keys.put(storage_key, record, left if deleted else mine)
                self._leave_tombstones(storage_key, mine)
                self.stats["rows_set_aside"] += 1
            elif deleted:
                self._replica.purge(storage_key, record)
                self.stats["rows_deleted_elsewhere"] += 1

    def _leave_tombstones(self, storage_key: bytes, clock: dvv.Clock) -> None:
        """Keep a quarantined row's tombstones in service, so that its deletes still replicate."""
        rest = superseded_part(clock)
        if dvv.values_of(rest) and not has_live_value(rest):
            self._replica.merge(
                partition_of_storage_key(storage_key), storage_key, dvv.encode(rest)
            )


def _covers(mine: dvv.Clock, known: dvv.Clock) -> bool:
    """Return whether the clock `mine` covers every write in `known`."""
    return all(dvv.counter(mine, actor) >= n for actor, n, _ in known)
