"""Quorum reads: compare the local row with R-1 other replicas, merge, respond and repair.

    N=3 R=2, replicas [a, b, c] serve reads in the partition's current phase (see `ring`):

      client -> a  GET            a reads its row
      a -> b       FETCH check    "is this what you hold?"
      b -> a       FETCHED SAME, or its object
      a -> client  GET_OK         merged, with the context of everything in it
      a -> b       REPLICATE      if b was behind

If b does not respond within min(p99, cap), a hedged request goes to c. Read repair runs after the
response, or before it if the client requests that.

Each replica reports whether its response counts toward R (R4, see `serving`). An unsynced replica
is queried last for one second, because reads that start with it need two round trips.

If a peer has a newer ownership record, the read restarts with a new request number, because
responses from two phases do not form a quorum. A coordinator that is not a replica does not count
its own row.

If the replicas differ and the merge has siblings, repair runs before the response, and the rows it
returns are merged too. Another replica may know that a sibling is a duplicate of a superseded put
(D5), which would otherwise appear as a false conflict.

Only the replicas of the local site are read, unless the request has `sites` (see `site_read`).

A degraded read (see `requests`) returns the values of any node that responded, but it reports that
a key is missing only if a synced replica did (R4).

A synced replica that has lost the key's range counts only beside one that has not. Without such a
one, the read fails with DATA_LOST (see `loss_ledger`).

Sources: Dynamo §4.5, §4.7 (read repair); CASSANDRA-14293 (hedge at min(p99, cap)).
"""

from __future__ import annotations

from functools import partial
from typing import Any

from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.large_messages import LARGE_BYTES
from dynamo.core.base.messages import BRIEF, DIRECT, EXPLAIN, REPAIR_FIRST, SAME, SLOPPY, TIMED_OUT
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.coordinator import tracing
from dynamo.core.coordinator.forwarding import Forwarding
from dynamo.core.coordinator.hint_check import HintCheck
from dynamo.core.coordinator.local_copy import LocalCopy
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import (
    Client,
    Operation,
    Operations,
    Rejected,
    check_levels,
    response_values,
    unavailable,
)
from dynamo.core.coordinator.routing import Routing, SiteLevel
from dynamo.core.coordinator.serving import Serving
from dynamo.core.coordinator.site_read import SiteRead
from dynamo.core.coordinator.visibility import Visibility
from dynamo.core.quorum.levels import resolve_level
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, encode_record

P99_STEP_MS = 0.5
# How long a replica is queried last after a response that did not count.
UNSYNCED_MS = 1_000
# Read repair is left to anti-entropy once this part of the budget is queued for the replica.
REPAIR_BACKLOG_SHARE = 4


class GetOperation(Operation):
    """An in-flight get. `responses` holds each node's object, and `waiting` the pending nodes."""

    __slots__ = (
        "checksum",
        "fetched_ms",
        "flags",
        "hedged",
        "is_owner",
        "levels",
        "local",
        "lost",
        "pr",
        "r",
        "reads",
        "remote_rows",
        "repair_due_ms",
        "repairing",
        "responses",
        "result",
        "retry_interval_ms",
        "site_level",
        "started_ms",
        "untried",
    )

    reads: Reads
    flags: int
    levels: tuple[int, int]  # r and pr as the client gave them
    r: int
    pr: int

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.is_owner = True
        self.local = b""  # the local object
        self.checksum = b""  # its checksum, or b"" if there is none
        self.responses: dict[str, bytes] = {}
        self.untried: list[str] = []  # the nodes to ask next, best first
        self.site_level: SiteLevel | None = None  # if it must read other sites
        self.remote_rows: dict[str, bytes] | None = None  # their objects, by replica
        self.lost: tuple[str, ...] = ()  # the replicas in `acked` that have lost the key's range
        self.hedged = False
        self.retry_interval_ms = 1  # how long to wait before asking all nodes again
        self.repairing = False  # the response waits for read repair
        self.repair_due_ms = 0  # the end of that wait
        self.result: dvv.Clock = []
        self.started_ms = 0
        self.fetched_ms = 0  # when the latest FETCH was sent

    def wait_for(self, names: list[str]) -> None:
        """Replace the set of nodes being waited for."""
        self.waiting.clear()
        for name in names:
            self.waiting[name] = ""

    def count_lost(self, name: str) -> None:
        """Count the response of a replica that has lost the key's range."""
        self.acked.append(name)
        self.lost += (name,)

    @property
    def is_lost(self) -> bool:
        """Whether none of the replicas that count knows the key's current state."""
        return all(name in self.lost for name in self.acked if name in self.owners)

    def on_timeout(self, now_ms: int) -> int:
        """Send a hedged request to the next node, or stop waiting for read repair."""
        return self.reads.hedge(self, now_ms)

    def on_deadline(self) -> None:
        if self.repairing:
            self.reads.respond(self)
            return
        why = Rejected(TIMED_OUT, "too few responses by the deadline", self.r, len(self.acked))
        response = why.response(self.client_req, acked=self.acked, silent=self.waiting)
        self.reads.replies.fail(self, response)

    def on_stale_epoch(self, peer: str) -> None:
        self.reads.on_stale_epoch(self, peer)

    def on_replicate_ok(self, sender: str, message: m.ReplicateOk) -> None:
        self.reads.on_replicate_ok(self, sender, message)


class Reads:
    """Coordinates gets and read repair."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._me = context.name
        self._turn = context.turn
        self._stats = context.stats
        self._budget = context.budget
        self._replica = context.component(Replica)
        self._detector = context.component(FailureDetector)
        self._routing = context.component(Routing)
        self._operations = context.component(Operations)
        self.replies = context.component(Replies)
        self._visibility = context.component(Visibility)
        self._table = context.component(OwnershipTable)
        self._forwarding = context.component(Forwarding)
        self._copy = context.component(LocalCopy)
        self._serving = context.component(Serving)
        self._p99_ms = float(context.config.hedge_ms_max)
        self._unsynced_until: dict[str, int] = {}  # unsynced replica -> when to prefer it again

    def start(self, client: Client, request: m.Get, deadline_ms: int, forwarded: bool) -> None:
        """Coordinate a GET or forward it to a replica."""
        key, r, pr, flags = request.key, request.r, request.pr, request.flags
        if flags & DIRECT:
            response = None if forwarded else self._serving.direct_read(request, client)
            if response is not None:
                self.replies.reply(client, response, self._turn.step, key)
                return
            flags &= ~(DIRECT | BRIEF)
            request = replace(request, flags=flags)
        storage_key = ring.storage_key(key, self._table.partitions)
        partition = partition_of_storage_key(storage_key)
        ownership, local = self._table.ownerships[partition], self._routing.local(partition)
        owners = local.readers
        op = GetOperation(client, request.req, key, storage_key, ownership, deadline_ms)
        op.reads, op.owners, op.flags = self, owners, flags
        op.last_write_wins = self._visibility.is_last_write_wins(key)
        if r or pr:
            check_levels(local, r=r, pr=pr)
        op.levels = (r, pr)
        if request.sites not in (0, 1):
            op.site_level = SiteLevel(request.sites, r, pr, self._config.r)
            self._routing.check_sites(op.site_level, [ownership.readers])
        elif flags & m.DEGRADE:
            op.allow_degrading(r, flags)
        if flags & EXPLAIN:
            op.waiting = tracing.RequestTrace(self._me, self._turn)
        self._target_replicas(op)
        if not forwarded and self._me not in owners:
            self._forwarding.forward(
                client,
                request,
                storage_key,
                deadline_ms,
                ownership,
                lambda attempt: self._coordinate_as_fallback(op),
            )
        elif flags & m.NO_HINTS:
            check = HintCheck(op, self._operations, self.replies, partial(self._read_sites, op))
            check.start(self._routing)
        elif op.site_level is not None:
            self._read_sites(op)
        else:
            self._coordinate(op)

    def _read_sites(self, op: GetOperation) -> None:
        """Read the other sites that the request needs, if any, and then the local one."""

        def proceed(rows: dict[str, bytes]) -> None:
            op.remote_rows = rows
            self._restart(op)

        if op.site_level is None:
            proceed({})
            return
        record = self._replica.record(op.storage_key)
        parts = self._routing, self._operations, self.replies
        SiteRead(op, op.site_level, record, *parts, proceed).start()

    def _target_replicas(self, op: GetOperation) -> None:
        """Target the partition's current replicas and cap R and PR at their number."""
        op.ownership = self._table.ownerships[op.partition]
        local = self._table.local(op.partition)
        op.owners = local.readers
        (r, pr), default, count = op.levels, local.default_r, len(op.owners)
        op.r = resolve_level(r, default, count)
        op.pr = resolve_level(pr, default, count) if pr else 0

    def _coordinate(self, op: GetOperation) -> None:
        if self._me in op.owners:
            record = self._replica.record(op.storage_key)
            op.local, op.checksum = record[CHECKSUM_BYTES:], record[:CHECKSUM_BYTES]
            op.responses[self._me] = op.local
            if self._replica.counts_toward_r(op.partition, op.storage_key, op.local):
                op.acked.append(self._me)
            elif self._replica.is_lost(op.partition, op.storage_key):
                op.count_lost(self._me)
        else:
            self._read_local_hint(op)
        op.untried = self._detector.in_order(self._table.local(op.partition).others)[:]
        if self._unsynced_until:
            self._move_unsynced_last(op.untried)
        self._query_replicas(op)

    def _move_unsynced_last(self, names: list[str]) -> None:
        """Move replicas to the end if their recent responses did not count."""
        now_ms = self._turn.now_ms
        self._unsynced_until = {
            name: due for name, due in self._unsynced_until.items() if due > now_ms
        }
        names.sort(key=self._unsynced_until.__contains__)

    def _read_local_hint(self, op: GetOperation) -> None:
        """On a node that does not serve reads for the key, only a hint counts (R4)."""
        op.is_owner = False
        op.local = self._copy.obj(op.storage_key, is_owner=False)
        op.checksum = encode_record(op.storage_key, op.local)[:CHECKSUM_BYTES] if op.local else b""
        if op.local:
            op.responses[self._me] = op.local
            if op.flags & SLOPPY:
                op.acked.append(self._me)

    def _coordinate_as_fallback(self, op: GetOperation) -> None:
        """Coordinate from hints as a fallback node, because no replica responded."""
        self._target_replicas(op)
        try:
            if op.flags & m.NO_HINTS:
                raise unavailable("a check for hints", 1, 0, [])
            if op.site_level is not None:
                raise unavailable("a read with sites", 1, 0, [])
            if self._me in op.owners:  # it has just become a replica
                self._coordinate(op)
                return
            self._read_local_hint(op)
            # Replicas come last: they failed to coordinate, but may still return their rows.
            op.untried = self._routing.fallbacks(op.partition) if op.flags & SLOPPY else []
            op.untried += self._detector.in_order(self._table.local(op.partition).others)
            self._query_replicas(op)
        except Rejected as refusal:  # `start` has returned, so no caller handles it
            self._refuse(op, refusal)

    def _refuse(self, op: GetOperation, refusal: Rejected) -> None:
        why = Rejected(refusal.code, refusal.text, op.r, len(op.acked))
        self.replies.fail(op, why.response(op.client_req, acked=op.acked))

    def on_stale_epoch(self, op: GetOperation, peer: str) -> None:
        """Retry after an epoch rejection, with the new replicas if ownership has changed."""
        moved = op.ownership is not self._table.ownerships[op.partition]
        if op.repairing:
            # The read quorum remains valid. A former replica needs no repair.
            op.ownership = self._table.ownerships[op.partition]
            if peer not in self._table.writers(op.partition) or not self._repair(op, [peer]):
                self._repaired(op, peer)
        elif op.done:
            del op.waiting[peer]
            self._close_if_idle(op)
        elif moved:
            self._stats["gets_restarted"] += 1
            self._restart(op)
        else:
            self.fetch(op, peer)

    def _restart(self, op: GetOperation) -> None:
        """Restart the read with the replicas that now serve reads."""
        self._operations.close(op)
        self._target_replicas(op)
        op.is_owner = True
        op.responses = dict(op.remote_rows or {})
        op.acked, op.lost = [], ()
        op.waiting.clear()
        op.hedged = False
        try:
            self._coordinate(op)
        except Rejected as refusal:
            self._refuse(op, refusal)

    def _query_replicas(self, op: GetOperation) -> None:
        """Ask enough nodes for R, using fallbacks for missing replicas, or reject the read."""
        op.step = self._turn.step
        op.size = len(op.local)
        if op.remote_rows:
            op.size += sum([len(obj) for obj in op.remote_rows.values()])
        # A read that has waited for other nodes was admitted before it held a row.
        if op.size > self._budget.small_bytes and not self._budget.has_room(op.client):
            raise self.replies.over_budget()
        if op.flags & SLOPPY and len(op.acked) + len(op.untried) < op.r:
            op.untried += [
                name for name in self._routing.fallbacks(op.partition) if name not in op.untried
            ]
        # An unsynced replica, including this node, will be synced soon.
        own = [self._me] if op.is_owner else op.acked
        if len(own) + len(op.untried) < op.r and not op.may_degrade:
            raise unavailable(f"r={op.r}", op.r, len(own) + len(op.untried), own + op.untried)
        if op.pr:
            up = [name for name in own + op.untried if name in op.owners]
            if len(up) < op.pr:
                raise unavailable(f"pr={op.pr}", op.pr, len(up), up)
        op.started_ms = self._turn.now_ms
        op.retry_interval_ms = self._config.replica_timeout_ms
        missing = op.r - len(op.acked)
        if op.pr:
            # A fallback node counts toward R but not PR. A hint alone must not satisfy a strict
            # read while the only replica is unreachable but not yet DOWN.
            missing = max(missing, op.pr - sum(name in op.owners for name in op.acked))
        if missing <= 0:
            self._complete(op)
            return
        if not op.untried and self._degrade(op):
            return
        if op.pr:
            op.untried.sort(key=lambda name: name not in op.owners)
        targets, op.untried = op.untried[:missing], op.untried[missing:]
        self._operations.add(op, self._turn.now_ms + self._hedge_ms(op))
        for name in targets:
            self.fetch(op, name)

    def _hedge_ms(self, op: GetOperation) -> int:
        slow_ms = min(int(self._p99_ms), self._config.hedge_ms_max)
        return max(2, self._operations.wait_per_node_ms(op, slow_ms, len(op.untried)))

    def fetch(self, op: GetOperation, name: str) -> None:
        """Request a node's object if its checksum differs from the local one."""
        ownership = op.ownership
        op.waiting[name] = ""
        op.fetched_ms = self._turn.now_ms
        left_ms = self._operations.remaining_ms(op)
        request = m.Fetch(
            req=op.req,
            timeout_ms=left_ms,
            key=op.key,
            ver=ownership.ver,
            phase=ownership.phase,
            check=op.checksum,
        )
        self.replies.ahead.append((name, request))

    def hedge(self, op: GetOperation, now_ms: int) -> int:
        """Send a hedged request to the next node, or stop waiting for read repair."""
        due_ms = self._routing.transfer_due_ms(op)
        if op.untried and not op.repairing and len(op.local) > LARGE_BYTES:
            due_ms = 0  # the next replica probably has the same row, and need not send it
        elif op.untried:  # leave a third of the time for them
            due_ms = min(due_ms, op.deadline_ms - (op.deadline_ms - op.started_ms) // 3)
        if now_ms < due_ms and not (op.may_degrade and now_ms >= op.degrade_ms):
            if not op.done:
                self._forwarding.report_progress(op)
            return min(due_ms, now_ms + self._config.replica_timeout_ms)
        if op.repairing:
            if now_ms < op.repair_due_ms:
                return op.repair_due_ms  # woken by the earlier hedge timer
            if self._repair_others(op):
                return op.repair_due_ms
            self.respond(op)
            self._operations.close(op)
        elif op.done:
            if now_ms < (due_ms := self._expected_ms(op)):
                return due_ms
            self._operations.close(op)  # anti-entropy repairs replicas that did not respond
        elif op.may_degrade and self._is_overdue(op, now_ms) and self._degrade(op):
            return op.repair_due_ms if op.repairing else now_ms
        elif op.untried:
            if not op.hedged:
                op.hedged = True
                self._stats["hedged"] += 1
            self._record_latency(now_ms - op.started_ms)
            self.fetch(op, op.untried.pop(0))
        elif not self._recheck_local_row(op):
            if now_ms < (due_ms := self._expected_ms(op)):
                return due_ms
            self._retry_with_fallbacks(op)
        if op.untried:
            return now_ms + self._hedge_ms(op)
        op.retry_interval_ms *= 2
        return now_ms + op.retry_interval_ms // 2

    def _is_overdue(self, op: GetOperation, now_ms: int) -> bool:
        """Whether a read that may degrade has waited long enough for its quorum."""
        if now_ms >= op.degrade_ms:
            return True
        only_suspects = bool(op.waiting) and not self._detector.any_up([*op.waiting, *op.untried])
        return only_suspects and now_ms >= op.started_ms + self._config.replica_timeout_ms

    def _degrade(self, op: GetOperation) -> bool:
        """Complete the read without R if that is allowed, and return whether it is."""
        if not op.may_degrade or sum(name in op.owners for name in op.acked) < op.pr:
            return False
        self._complete(op)
        return True

    def _expected_ms(self, op: GetOperation) -> int:
        """Return the time before which a distant node's response cannot be considered lost."""
        return op.due_ms(op.fetched_ms, 0, self._detector.round_trip_ms(op.waiting))

    def _await_repair(self, op: GetOperation, names: list[str]) -> None:
        op.wait_for(names)
        timeout_ms, round_trip_ms = self._config.replica_timeout_ms, self._detector.round_trip_ms
        op.repair_due_ms = op.due_ms(self._turn.now_ms, timeout_ms, round_trip_ms(names))

    def _repair_others(self, op: GetOperation) -> bool:
        """After read repair has timed out, repair the replicas that have not been asked yet.

        Any of them may know that a value is a duplicate of a superseded put (D5). Otherwise the
        client could see a false sibling of its own write.
        """
        others = [name for name in op.untried if name in op.owners]
        if not others or len(self._visibility.live_values(op.result)) < 2:
            return False
        self._stats["repairs_of_others"] += 1
        op.untried = []
        self._await_repair(op, self._repair(op, others))
        return True

    def _recheck_local_row(self, op: GetOperation) -> bool:
        """Count the local row if it has become synced, and return whether the read is complete."""
        me, replica, table = self._me, self._replica, self._table
        if me in op.acked or not op.is_owner or op.ownership is not table.ownerships[op.partition]:
            return False
        obj = replica.obj(op.storage_key)
        if replica.counts_toward_r(op.partition, op.storage_key, obj):
            op.acked.append(me)
        elif replica.is_lost(op.partition, op.storage_key):
            op.count_lost(me)
        else:
            return False
        op.responses[me] = obj  # `local` is kept, because SAME responses refer to it
        return self._complete_if_quorum(op)

    def _retry_with_fallbacks(self, op: GetOperation) -> None:
        # All replicas have been asked. Ask again, because a frame may have been lost or a restarted
        # replica may have synced since, and ask fallback nodes, which may have a hint. The interval
        # doubles each time, to avoid flooding an unresponsive node.
        self._stats["asked_beyond"] += 1
        responded = [name for name in op.responses if name in op.owners and name not in op.acked]
        for name in dict.fromkeys([*op.waiting, *responded]):
            if name != self._me:
                self.fetch(op, name)
        if op.flags & SLOPPY and all(name in op.owners for name in op.waiting):
            op.untried = [
                name for name in self._routing.fallbacks(op.partition) if name not in op.responses
            ]
            if op.untried:
                self.fetch(op, op.untried.pop(0))

    def _record_latency(self, took_ms: int) -> None:
        # A running p99: up by 0.99 steps when exceeded, down by 0.01 when not.
        if took_ms > self._p99_ms:
            self._p99_ms += 0.99 * P99_STEP_MS
        else:
            self._p99_ms = max(2.0, self._p99_ms - 0.01 * P99_STEP_MS)

    # --- responses --------------------------------------------------------------------------------

    def on_fetched(self, sender: str, message: m.Fetched, sent_at_ms: int) -> None:
        """Record a response, and respond to the client at R."""
        op = self._operations.pending.get(message.req)
        if not isinstance(op, GetOperation) or sender not in op.waiting or op.repairing:
            if isinstance(op, (HintCheck, SiteRead)):
                op.on_fetched(sender, message)
            return
        del op.waiting[sender]
        op.responses[sender] = op.local if message.status == SAME else message.obj
        if op.done:
            self._repair(op, [sender])
            self._close_if_idle(op)
            return
        if message.obj and not self.replies.grow_or_fail(op, len(message.obj)):
            return
        if message.counts:
            op.acked.append(sender)
        elif message.status == m.LOST_OBJECT:
            op.count_lost(sender)
        elif sender in op.owners:
            self._unsynced_until[sender] = self._turn.now_ms + UNSYNCED_MS
        if not self._complete_if_quorum(op) and not op.waiting:
            self._fetch_next_or_reject(op)

    def _complete_if_quorum(self, op: GetOperation) -> bool:
        """Complete the read if R and PR are met, and return whether they are."""
        if len(op.acked) < op.r or (op.pr and sum(name in op.owners for name in op.acked) < op.pr):
            return False
        self._record_latency(self._turn.now_ms - op.started_ms)
        self._complete(op)
        return True

    def _fetch_next_or_reject(self, op: GetOperation) -> None:
        """Ask the next node or reject the read, after too few of the responses counted.

        A read is rejected only if the reachable replicas can never satisfy it; an unsynced replica
        is waited for. An early rejection leaves the client time to try a node on the other side of
        a network partition.
        """
        if not op.untried and op.flags & SLOPPY:
            op.untried = [
                name for name in self._routing.fallbacks(op.partition) if name not in op.responses
            ]
        if op.untried:
            self.fetch(op, op.untried.pop(0))
            return
        usable = self._detector.usable
        reachable = sum(name == self._me or usable(name) for name in op.owners)
        # An unsynced replica may be unable to sync while another one is down (X1).
        if (reachable < len(op.owners) and self._degrade(op)) or reachable >= max(op.r, op.pr):
            return
        self._refuse(op, unavailable(f"r={op.r}", op.r, len(op.acked), op.acked, "with the key"))

    def _complete(self, op: GetOperation) -> None:
        """Merge the responses, and respond either now or after read repair."""
        local = op.local
        differing = [name for name, obj in op.responses.items() if obj != local]
        if not differing:
            op.result = dvv.decode(local)
            self.respond(op)
            self._close_if_idle(op)
            return
        self._merge(op, differing)
        has_siblings = len(self._visibility.live_values(op.result)) > 1
        if (has_siblings or op.flags & REPAIR_FIRST) and op.open:
            stale = self._repair(op, list(op.responses))
            if stale:
                self._stats["repairs_awaited"] += 1
                op.repairing = True
                self._await_repair(op, stale)
                self._operations.schedule(op, op.repair_due_ms)
                return
            self.respond(op)
        else:
            self.respond(op)
            self._repair(op, list(op.responses))
        self._close_if_idle(op)

    def _merge(self, op: GetOperation, differing: list[str]) -> None:
        op.step = self._turn.step
        clock = dvv.decode(op.local)
        for name in differing:
            clock = dvv.merge(clock, dvv.decode(op.responses[name]))
        op.local = dvv.encode(clock)
        if op.is_owner and self._replica.has_room(op.local, op.storage_key):
            op.local = self._replica.merge(op.partition, op.storage_key, op.local)
            op.responses[self._me] = op.local
            clock = dvv.decode(op.local)
            self._stats["read_repairs_own"] += 1
        op.result = clock

    def _close_if_idle(self, op: GetOperation) -> None:
        # Nodes that have not responded yet may still need read repair.
        if not op.waiting:
            self._operations.close(op)

    def _repair(self, op: GetOperation, names: list[str]) -> list[str]:
        """Send the merged object to replicas that differ, and return their names."""
        merged, ownership = op.local, op.ownership
        sent = []
        for name in names:
            known = op.responses.get(name)  # None: not asked
            if name == self._me or name not in op.owners or known == merged:
                continue
            if op.done and self._skips_repair(name, op.key, merged):
                continue
            sent.append(name)
            wait_ms = min(self._config.background_timeout_ms, self._operations.remaining_ms(op))
            repair = m.Replicate(
                req=op.req,
                timeout_ms=wait_ms,
                key=op.key,
                ver=ownership.ver,
                phase=ownership.phase,
                home="",
                needed=0,
                durable=0,
                actor=b"",
                dead=[],
                obj=merged,
            )
            self.replies.outbox.append((name, repair))
            self._stats["read_repairs"] += 1
        return sent

    def _skips_repair(self, name: str, key: bytes, obj: bytes) -> bool:
        """Whether a row is on its way to a replica, or too many others are."""
        streams = self._routing.streams
        is_backlogged = streams.queued_bytes(name) * REPAIR_BACKLOG_SHARE > self._budget.bytes_max
        return is_backlogged or streams.is_replicating(name, key, obj)

    def on_replicate_ok(self, op: GetOperation, sender: str, message: m.ReplicateOk) -> None:
        """Handle a read repair acknowledgement, merging the row if one is returned."""
        if not op.repairing or sender not in op.waiting:
            return
        if message.obj:
            op.responses[sender] = message.obj
            self._merge(op, [sender])
        self._repaired(op, sender)

    def _repaired(self, op: GetOperation, peer: str) -> None:
        """Stop waiting for a peer's read repair."""
        del op.waiting[peer]
        if not op.waiting:
            self.respond(op)
            self._operations.close(op)

    def respond(self, op: GetOperation) -> None:
        """Send the merged result to the client."""
        op.repairing = False
        is_lost = op.is_lost if op.lost else False
        if is_lost and not op.flags & m.ALLOW_LOST:
            response = Rejected(m.DATA_LOST, m.DATA_LOST_TEXT).response(op.client_req)
            self.replies.fail(op, response, keep_open=True)
            return
        superseded = self._replica.superseded_ids
        if superseded and not superseded.keys().isdisjoint(dvv.ids_of(op.result)):
            # The row or hint has changed since it was read. Superseded ids are hidden (D5), so
            # their replacements must be included, or the key would appear to be missing (I6).
            self._stats["gets_overtaken"] += 1
            op.step = self._turn.step
            current = self._copy.obj(op.storage_key, op.is_owner)
            op.result = dvv.merge(op.result, dvv.decode(current))
            if not op.is_owner and self._me in self._table.writers(op.partition):
                # During a move, this node stores rows of a partition that it serves no reads of.
                op.result = dvv.merge(op.result, dvv.decode(self._replica.obj(op.storage_key)))
        visible = self._visibility.visible_values(op.result, op.last_write_wins)
        degraded = len(op.acked) < op.r
        no_replica = set(op.acked).isdisjoint(op.owners)
        if degraded and not visible and no_replica:
            text = "no synced replica responded, and no other node has a value"
            response = Rejected(m.NO_REPLICA, text, op.r, len(op.acked)).response(op.client_req)
            self.replies.fail(op, response, keep_open=True)  # late replicas still get read repair
            return
        values = response_values(visible)
        responded = [*op.acked, *op.remote_rows] if op.remote_rows else op.acked[:]
        if op.flags & EXPLAIN:
            stale = [name for name in op.owners if op.responses.get(name, op.local) != op.local]
            remote = self._table.local(op.partition).remote if op.remote_rows else ()
            responded = tracing.acked_with_trace(op, stale, remote)
        reply = m.GetOk(
            req=op.client_req,
            context=self._visibility.seal_context(op.key, op.result),
            values=values,
            acked=responded,
            identical=int(dvv.are_identical(visible)),
            degraded=int(degraded),
            no_replica=int(no_replica),
            dots=dvv.dots_of(op.result, visible) if op.flags & m.WITH_DOTS else None,
            written_ms=dvv.written_ms(visible[0]) if visible else 0,
            last_write_wins=op.last_write_wins,
            expiry_origin=0,
            lost=is_lost,
        )
        if visible and visible[0][dvv.EXPIRES_MS]:
            reply.expiry_origin = self._visibility.expiry_origin(op.key, visible)
        self.replies.succeed(op, reply, op.step, op.key)
