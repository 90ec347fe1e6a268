"""Quarantines the data of a node that is out of the ring, until an operator restores it.

Purges do not wait for a removed node, and the ring forgets which put ids were superseded. So the
node cannot tell a write that only it has from one that was deleted or overwritten in its absence.
It keeps everything, converts its hints to rows, and works through the rows page by page:

    compare   ASK_DELETED returns the replicas' versions. Rows with values that they lack are listed
              (see `compared_rows`), and compared again from time to time
    restore   OFFER, with the mark RESTORED, merges the listed values into the replicas' rows. It
              omits their siblings, which the ring may have deleted and purged. It runs only while
              an operator's command keeps asking for it

A node that was removed with DISCARD deletes its rows and hints instead.

Invariant
  Y6  Members accept no row or hint from a node that they know to be out of the ring, unless an
      operator restores it. Such a node sends none once it knows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.background_requests import RESEND_MS, RequestIds
from dynamo.core.base.messages import Malformed, Message
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.row_budget import RowBudget
from dynamo.core.base.spaces import ASIDE
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.items import DISCARD, REMOVED
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.cluster.ring import Ownership
from dynamo.core.coordinator.requests import Operations
from dynamo.core.hints.hints import Hints
from dynamo.core.quorum.levels import default_r_w
from dynamo.core.recovery.compared_rows import DORMANT, OUTDATED, RECENT, ComparedRows, Difference
from dynamo.core.recovery.last_contact import LastContact
from dynamo.core.recovery.returned_nodes import (
    COMPARED_ALL,
    COMPARING,
    REPORT_MS,
    RESTORED,
    STATE_NAMES,
)
from dynamo.core.rows.quarantine import (
    clock_of,
    delete_quarantined,
    has_live_value,
    is_dead,
    split_outdated,
    without_covered,
    written_ms,
)
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES
from dynamo.core.values.touches import is_extension

# A key costs a replica about 20 µs, which delays its clients. 10,000 keys/s take 20% of its time.
PAGE_ROWS, PAUSE_MS = 200, 20
PAGE_BYTES = 256 << 10
WAIT_MS = 200
ATTEMPTS_MAX = 3  # per page
IDLE_FACTOR = 20  # the pause between two comparisons, as a multiple of their duration
RESTORE_MS = 5_000  # a restore stops this long after the command's last request


@dataclass
class _Page:
    """Some rows of one partition, and the replicas' responses."""

    req: int
    partition: int
    ownership: Ownership
    rows: dict[bytes, dvv.Clock]
    waiting: list[str]
    responses: int = 0
    attempts: int = 0
    due_ms: int = 0
    covered: set[bytes] = field(default_factory=set)  # put ids that a replica has or superseded
    replacing: set[bytes] = field(default_factory=set)  # keys whose deletes would remove a value
    superseding: set[bytes] = field(default_factory=set)  # keys whose rows cover a replica's dot


@dataclass
class _Restore:
    """A restore of the entries of some kinds."""

    kinds: tuple[int, ...]
    until_ms: int
    keys: int = 0  # restored since the command's last request
    is_done: bool = False


class ReturnCheck:
    """Compares a removed node's rows with the ring, and restores them on request."""

    def __init__(self, context: NodeContext, is_repairing: Callable[[], bool]) -> None:
        """`is_repairing` tells whether anti-entropy has differences left to repair."""
        self._config = context.config
        self._store = context.store
        self._turn = context.turn
        self._outbox = context.outbox
        self.stats = context.stats
        self._hints = context.component(Hints)
        self._detector = context.component(FailureDetector)
        self._operations = context.component(Operations)
        self._replica = context.component(Replica)
        self._cluster = context.component(ClusterState)
        self.contact = LastContact(context, is_repairing)
        self._compared = ComparedRows(context.store)
        self._seq = context.request_id_base | RequestIds.RETURNING
        self._due_ms = self._report_ms = self._began_ms = 0
        self._reported: tuple[Any, ...] = ()
        self._membership_version = -1
        self._since_ms = 0  # values written since then are recent
        self._at = self._compared.cursor or b""
        self._merge_at = self._purge_at = b""
        self._page: _Page | None = None
        self._is_unanswered = False  # too few replicas responded to the last page
        self._restore: _Restore | None = None
        self._is_discarding = False

    @property
    def is_active(self) -> bool:
        """Whether this node is out of the ring. One that started empty has nothing to compare."""
        return self._cluster.has_departed(self._cluster.name) and self._cluster.confirmed

    @property
    def count(self) -> int:
        """The number of keys that are offered to operators by default."""
        return self._compared.counts[RECENT]

    @property
    def outdated(self) -> int:
        """The number of other keys with values that the ring lacks."""
        return self._compared.counts[OUTDATED]

    @property
    def state(self) -> int:
        """COMPARED_ALL once every row has been compared, and COMPARING before."""
        return COMPARED_ALL if self._compared.cursor is None else COMPARING

    @property
    def state_name(self) -> str:
        """The state for operators, or "" on a member."""
        return STATE_NAMES[self.state] if self.is_active else ""

    # --- schedule ---------------------------------------------------------------------------------

    def run(self, now_ms: int) -> None:
        """On a member, record its contacts. On a removed node, advance the current pass."""
        cluster = self._cluster
        if not cluster.has_departed(cluster.name):
            self.contact.record(now_ms)
        elif not cluster.confirmed:
            return  # its disk was empty, and it may yet join under the same name
        elif self._is_discarded():
            self._discard()
        else:
            if self._membership_version != cluster.membership_version:
                self._membership_version = cluster.membership_version
                self._on_membership_change()
            if self._restore is not None and now_ms >= self._restore.until_ms:
                self._restore = None
                self._begin_pass(now_ms)
            if now_ms >= self._due_ms:
                self._advance(now_ms)
            self._report(now_ms)

    def next_due_ms(self) -> int | None:
        """Return when `run` next has work, or None on a member."""
        if not self.is_active:
            return None
        if self._is_discarded():
            return self._turn.now_ms + 1 if self._is_discarding else None
        return min(self._due_ms, self._report_ms)

    def _is_discarded(self) -> bool:
        desired = self._cluster.desired_statuses[self._cluster.name]
        return desired.status == REMOVED and bool(desired.flags & DISCARD)

    def _discard(self) -> None:
        if not self._is_discarding:
            if self._replica.empty and self._hints.empty and self._compared.cursor is None:
                return
            if self._replica.keys or not self._hints.empty:
                self._cluster.events.append(("discarded", self._replica.keys))
            self.stats["rows_discarded"] += self._replica.keys
        budget = RowBudget(self._store, PAGE_ROWS)
        self._hints.delete_rows(budget)
        if not budget.is_spent:
            self._hints.discard()
            self._delete_all(budget)
        self._is_discarding = budget.is_spent

    def _delete_all(self, budget: RowBudget) -> None:
        """Delete the next rows. None is left unless the budget is spent."""
        if not self._store.has_range_tombstones:
            for storage_key, _ in budget.scan(ASIDE):
                delete_quarantined(self._store, storage_key)
            for storage_key, _ in self._compared.entries(b"", budget):
                budget.spend(self._delete(storage_key))
            self._replica.delete_rows(budget)
        if not budget.is_spent:
            self._replica.discard()
            self._compared.clear()
            self._compared.set_cursor(None)

    def _on_membership_change(self) -> None:
        """Compare again if a peer that this node was in contact with has been removed too."""
        self._report_ms = 0
        since_ms, self._since_ms = self._since_ms, self.contact.recent_since_ms()
        if self._since_ms < since_ms:
            self.compare_again()

    def compare_again(self) -> None:
        """Forget the result of the comparison, and start again with all rows."""
        self._compared.clear()
        self._restore = None
        self._begin_pass(0)

    def _begin_pass(self, at_ms: int) -> None:
        self._at, self._page, self._is_unanswered = self._compared.cursor or b"", None, False
        self._due_ms = self._began_ms = max(at_ms, self._turn.now_ms)

    def _report(self, now_ms: int) -> None:
        """Report the counts to the members, for operators."""
        report = self.state, self.state == COMPARED_ALL and (self.count, self.outdated)
        if now_ms < self._report_ms and report == self._reported:
            return
        self._reported, self._report_ms = report, now_ms + REPORT_MS
        if self._cluster.status(self._cluster.name) == REMOVED or not self._replica.empty:
            request = self._request(0, 0, {})
            self._outbox += [(name, request) for name in self._cluster.table.names]

    def _advance(self, now_ms: int) -> None:
        page, self._due_ms = self._page, now_ms + PAUSE_MS
        if self._restore is not None and self._restore.is_done:
            self._due_ms = self._restore.until_ms
        elif page is None and (self._operations.pending or not self._hints.empty):
            self._due_ms = now_ms + WAIT_MS  # see `hint_delivery`
        elif page is None or page.ownership != self._cluster.table.ownerships[page.partition]:
            if not self._merge_quarantined():
                self._start_page(now_ms)
        elif self._has_waited_enough(page, now_ms):
            self._finish_page(page)
        else:
            self._send(page, now_ms)

    def _has_waited_enough(self, page: _Page, now_ms: int) -> bool:
        has_enough = self._has_enough_responses(page)
        if now_ms >= page.due_ms and (has_enough or page.attempts >= ATTEMPTS_MAX):
            return True
        # Just after a network partition, replicas that are reachable may still seem down.
        seem_down = not any(map(self._detector.usable, page.waiting))
        return seem_down and (has_enough or self._is_unanswered)

    def _has_enough_responses(self, page: _Page) -> bool:
        """Whether a restore has reached the default W of one site, or a comparison any replica."""
        sites = self._cluster.sites.split(self._replicas(page.partition))
        needed = default_r_w(self._config, max(map(len, sites.values()), default=1))[1]
        return page.responses >= (needed if self._restore else 1)

    def _merge_quarantined(self) -> bool:
        """Merge some of the rows that it quarantined as a member. Return False if there is none."""
        budget, has_merged = RowBudget(self._store, PAGE_ROWS), False
        for storage_key, record in () if self._at else budget.scan(ASIDE, self._merge_at):
            if clock := clock_of(storage_key, record):
                partition = partition_of_storage_key(storage_key)
                budget.spend(len(self._replica.obj(storage_key)))
                self._replica.merge(partition, storage_key, dvv.encode(clock))
            delete_quarantined(self._store, storage_key)
            self._merge_at = storage_key  # a scan from the first key would skip every deleted one
            has_merged = True
        if has_merged and self._compared.cursor is None:
            self.compare_again()
        return has_merged

    # --- one page ---------------------------------------------------------------------------------

    def _next_rows(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the next records of this pass. A record is b"" if the pass skips its key."""
        limit = min(PAGE_ROWS, self._config.exchange_rows)
        if self._compared.cursor is not None:
            yield from self._replica.rows(self._at, b"\xff" * 3, limit, PAGE_BYTES)
            return
        budget = RowBudget(self._store, limit)
        for storage_key, difference in self._compared.entries(self._at, budget):
            is_skipped = self._restore is not None and difference.kind not in self._restore.kinds
            record = b"" if is_skipped else self._replica.record(storage_key)
            if not is_skipped and not record:  # it was corrupt
                self._compared.set(storage_key, None)
            yield storage_key, record

    def _start_page(self, now_ms: int) -> None:
        rows: dict[bytes, dvv.Clock] = {}
        partition, size, last, self._page = -1, 0, b"", None
        for storage_key, record in self._next_rows():
            if rows and (partition_of_storage_key(storage_key) != partition or size >= PAGE_BYTES):
                break
            last = storage_key
            if record:
                partition, size = partition_of_storage_key(storage_key), size + len(record)
                rows[storage_key] = dvv.decode(record[CHECKSUM_BYTES:])
        if rows:
            self._seq += 1
            ownership = self._cluster.table.ownerships[partition]
            self._page = _Page(self._seq, partition, ownership, rows, self._replicas(partition))
            self._send(self._page, now_ms)
        elif last:
            self._at = last + b"\0"
        elif self._restore is not None:
            self._restore.is_done = True
        else:
            self._end_comparison(now_ms)

    def _end_comparison(self, now_ms: int) -> None:
        pause_ms = max(REPORT_MS, IDLE_FACTOR * (now_ms - self._began_ms))
        if self._compared.cursor is not None:
            self._compared.set_cursor(None)
            pause_ms = REPORT_MS  # the next pass reads only the listed rows
            if self.count:
                self._cluster.events.append(("quarantined after removal", self.count))
        self._begin_pass(now_ms + pause_ms)

    def _replicas(self, partition: int) -> list[str]:
        return [x for x in self._cluster.table.writers(partition) if self._cluster.is_member(x)]

    def _send(self, page: _Page, now_ms: int) -> None:
        if now_ms >= page.due_ms:
            page.attempts += 1
            page.due_ms = now_ms + page.attempts * min(
                RESEND_MS, self._config.background_timeout_ms
            )
            request = self._request(page.req, page.partition, page.rows)
            self._outbox += [(name, request) for name in page.waiting]
        self._due_ms = min(page.due_ms, now_ms + WAIT_MS)

    def _request(self, req: int, partition: int, rows: dict[bytes, dvv.Clock]) -> Message:
        timeout_ms = self._config.background_timeout_ms
        ver, phase = self._cluster.table.ownerships[partition].epoch
        if rows and self._restore is not None:
            parts = {key: self._split(key, clock)[0] for key, clock in rows.items()}
            objs = [[key, dvv.encode(part)] for key, part in parts.items() if part]
            return m.Offer(
                req=req,
                timeout_ms=timeout_ms,
                arc=partition,
                ver=ver,
                phase=phase,
                rows=[],
                objs=objs,
                mark=RESTORED,
                store=0,
                dead=[],
            )
        ids = [put_id for clock in rows.values() for put_id in _plain_ids(clock)]
        return m.AskDeleted(
            req=req,
            timeout_ms=timeout_ms,
            arc=partition,
            ver=ver,
            phase=phase,
            mark=0,
            kept=self.count,
            keys=list(rows),
            ids=ids,
            outdated=self.outdated,
            state=self.state,
        )

    def _take_response(self, sender: str, req: int) -> _Page | None:
        page = self._page
        if page is None or page.req != req or sender not in page.waiting:
            return None
        page.waiting.remove(sender)
        page.responses += 1
        self._due_ms = 0
        return page

    def on_deleted(self, sender: str, message: m.DeletedAre, sent_at_ms: int) -> None:
        """Handle a replica's versions of the page's keys."""
        for row in message.rows:
            if type(row) is not list or list(map(type, row)) != [bytes, int, bytes, bytes]:
                raise Malformed("DELETED_ARE is a list of [storage key, deleted, known, gone]")
        clocks = {row[0]: dvv.decode(row[2]) for row in message.rows}
        if (page := self._take_response(sender, message.req)) is None:
            return
        page.covered.update(x for x in message.superseded if type(x) is bytes)
        for storage_key in clocks.keys() & page.rows.keys():
            mine, theirs = page.rows[storage_key], clocks[storage_key]
            unknown = dvv.ids_of(without_covered(mine, theirs))
            page.covered.update({*dvv.ids_of(mine)}.difference(unknown), _plain_ids(theirs))
            if _would_remove_value(mine, theirs, self._turn.wall_ms):
                page.replacing.add(storage_key)
            if dvv.newly_superseded(theirs, mine):
                page.superseding.add(storage_key)

    def on_offered(self, sender: str, message: m.Offered, sent_at_ms: int) -> None:
        """Handle a replica's confirmation that it has stored the page."""
        if message.store:  # otherwise its disk is full
            self._take_response(sender, message.req)

    def _finish_page(self, page: _Page) -> None:
        self._page, self._at = None, max(page.rows) + b"\0"
        self._is_unanswered = not self._has_enough_responses(page)
        if self._restore is None:
            if self._compared.cursor is not None:
                self._compared.set_cursor(self._at)
            elif self._is_unanswered:
                return
            for storage_key, clock in page.rows.items():
                self._compared.set(storage_key, self._difference(page, storage_key, clock))
        elif not self._is_unanswered:
            for storage_key, clock in page.rows.items():
                self._restore.keys += self._finish_restore(storage_key, clock)

    def _listed(
        self, clock: dvv.Clock, difference: Difference | None, outdated: bool
    ) -> list[dvv.Value]:
        """Return the values that the ring lacks. Without `outdated`, they must be recent."""
        ids = difference.ids if difference else []
        lacking = [x for x in dvv.values_of(clock) if x[dvv.PUT_ID] in ids]
        return [x for x in lacking if outdated or written_ms(x) >= self._since_ms]

    def _split(self, storage_key: bytes, clock: dvv.Clock) -> tuple[dvv.Clock, dvv.Clock]:
        """Split a row into the part that the current restore sends, and the rest."""
        outdated = self._restore is not None and OUTDATED in self._restore.kinds
        listed = self._listed(clock, self._compared.get(storage_key), outdated)

        def is_sent(entry: dvv.Entry) -> bool:
            return any(x in listed or is_dead(x, self._turn.wall_ms) for x in entry[dvv.VALUES])

        return split_outdated(clock, is_sent)

    def _finish_restore(self, storage_key: bytes, clock: dvv.Clock) -> bool:
        """Delete a restored row, except its outdated values. Return whether the key was listed."""
        difference, (_, rest) = self._compared.get(storage_key), self._split(storage_key, clock)
        self._delete(storage_key)
        if ids := [value[dvv.PUT_ID] for value in self._listed(rest, difference, True)]:
            partition = partition_of_storage_key(storage_key)
            self._replica.merge(partition, storage_key, dvv.encode(rest))
            self._compared.set(storage_key, Difference(OUTDATED, ids))
        return difference is not None and difference.kind != DORMANT

    def _difference(self, page: _Page, storage_key: bytes, clock: dvv.Clock) -> Difference | None:
        writes = [value for value in dvv.values_of(clock) if not is_extension(value)]
        lacking = [value for value in writes if value[dvv.PUT_ID] not in page.covered]
        ids = [value[dvv.PUT_ID] for value in lacking]
        is_recent = any(written_ms(value) >= self._since_ms for value in lacking)
        has_value = not all(is_dead(value, self._turn.wall_ms) for value in lacking)
        if has_value or (lacking and storage_key in page.replacing):
            return Difference(RECENT if is_recent else OUTDATED, ids)
        # The ring may have this tombstone, but not know that it also deleted a second dot (D5).
        is_deleted = storage_key in page.superseding and not has_live_value(clock)
        return Difference(DORMANT, ids) if is_recent or is_deleted else None

    def _delete(self, storage_key: bytes) -> int:
        """Delete a row and its entry, and return the row's size."""
        self._compared.set(storage_key, None)
        if record := self._replica.record(storage_key):
            self._replica.purge(storage_key, record)
        return len(record)

    # --- operator interface -----------------------------------------------------------------------

    def scan(
        self, start: bytes, budget: RowBudget, outdated: bool
    ) -> Iterator[tuple[bytes, list[dvv.Value]]]:
        """Yield the next keys from `start`, with the values to list. Some have none."""
        for storage_key, difference in self._compared.entries(start, budget):
            is_listed = difference.kind == RECENT or (outdated and difference.kind == OUTDATED)
            obj = self._replica.obj(storage_key) if is_listed else b""
            budget.spend(len(obj))
            yield storage_key, self._listed(dvv.decode(obj), difference, outdated)

    def restore(self, outdated: bool) -> tuple[int, bool]:
        """Start or continue a restore. Return the keys restored meanwhile, and if more follow."""
        restore, now_ms = self._restore, self._turn.now_ms
        kinds = (RECENT, DORMANT, OUTDATED) if outdated else (RECENT, DORMANT)
        if restore is None or restore.kinds != kinds:
            restore = self._restore = _Restore(kinds, now_ms)
            self._begin_pass(now_ms)
        restore.until_ms = now_ms + RESTORE_MS
        keys, restore.keys = restore.keys, 0
        if keys or (not restore.is_done and any(self._compared.counts[x] for x in kinds)):
            return keys, True
        self._restore = None
        self._begin_pass(now_ms)
        if left := self.count + self.outdated * outdated:
            raise Refusal(
                f"{self._cluster.name} still has {left:,} of its quarantined keys, because too few "
                "of their replicas are reachable or have disk space",
                "dynamo health --wait 60s, then restore them again",
                code="node_down",
            )
        return 0, False

    def purge(self, outdated: bool, limit: int) -> tuple[int, bool]:
        """Delete a batch of the recent rows, or of all rows. Return the keys and if more follow."""
        before = self.count + self.outdated * outdated
        self._restore = None
        self._begin_pass(self._turn.now_ms + REPORT_MS)
        budget = RowBudget(self._store, limit)
        if outdated:
            self._delete_all(budget)
            return before - self.count - self.outdated, budget.is_spent
        for storage_key, difference in self._compared.entries(self._purge_at, budget):
            self._purge_at = storage_key + b"\0"
            if difference.kind != OUTDATED:
                budget.spend(self._delete(storage_key))
        if not budget.is_spent:
            self._purge_at = b""
        return before - self.count, budget.is_spent or self.count > 0


def _plain_ids(clock: dvv.Clock) -> list[bytes]:
    """The put ids that identify a value. Two attempts of a CRDT update differ in their states."""
    return [x[dvv.PUT_ID] for x in dvv.values_of(clock) if not x[dvv.FLAGS] & dvv.CRDT]


def _would_remove_value(mine: dvv.Clock, theirs: dvv.Clock, wall_ms: int) -> bool:
    """Whether a replica has a live value that a row supersedes, or that is older than the row."""
    values = dvv.values_of(theirs)
    if not values:  # only its version vector is known
        return True
    unknown = dvv.ids_of(without_covered(theirs, mine))
    latest_ms = max(map(written_ms, dvv.values_of(mine)), default=0)
    return any(
        not is_dead(x, wall_ms) and (x[dvv.PUT_ID] not in unknown or x[dvv.STAMP_MS] <= latest_ms)
        for x in values
    )
