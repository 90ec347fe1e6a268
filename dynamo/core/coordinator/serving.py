"""Handles requests from other coordinators: store an object, read one, or look up a put id.

The coordinator is another node or, for a direct GET, the client. A replica uses the key's object
row, and a fallback node uses its hint row. Requests that count toward a quorum are rejected if
their epoch differs from this node's (F1, see `epoch_check`).

A response counts toward R (R4) if it comes from a synced replica that serves reads in the current
phase, even if the key is absent. A fallback node counts only if it has an object. Otherwise a fast,
empty fallback could make an r=1 read miss a key that two replicas hold (riak_cs#170).

Source: Dynamo §4.5-4.6.
"""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.messages import (
    BRIEF,
    HINT_REFUSED,
    NO_SPACE,
    NOT_DURABLE,
    OBJECT,
    SAME,
    STORED,
    SYNCED,
    SYNCED_IF_KEPT,
    Malformed,
)
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.coordinator.failback import Failback
from dynamo.core.coordinator.local_copy import LocalCopy
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import response_values
from dynamo.core.coordinator.routing import Routing
from dynamo.core.coordinator.visibility import Visibility
from dynamo.core.quorum.levels import resolve_level
from dynamo.core.rows.put_ids import PUT_ID_BYTES
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, encode_record


class Serving:
    """The replica's side of puts and gets."""

    def __init__(self, context: NodeContext) -> None:
        self._me = context.name
        self.store = context.store
        self._turn = context.turn
        self._stats = context.stats
        self._budget = context.budget
        self._cluster = context.component(ClusterState)
        self._replica = context.component(Replica)
        self._routing = context.component(Routing)
        self._failback = context.component(Failback)
        self._replies = context.component(Replies)
        self._visibility = context.component(Visibility)
        self._table = context.component(OwnershipTable)
        self.copy = context.component(LocalCopy)

    def on_replicate(self, sender: str, message: m.Replicate, sent_at_ms: int) -> None:
        """Store an object from another node, as a replica or as a hint."""
        req, hint_target, superseded, obj = message.req, message.home, message.dead, message.obj
        storage_key = ring.storage_key(message.key, self._table.partitions)
        partition = partition_of_storage_key(storage_key)
        # F1. Hint deliveries and anti-entropy pushes (no request number) only merge.
        counts = req and (message.durable != SYNCED_IF_KEPT or hint_target)
        if counts and self._routing.reject_if_stale(
            sender, req, partition, message.ver, message.phase
        ):
            return
        for put_id in superseded:
            if type(put_id) is not bytes or len(put_id) != PUT_ID_BYTES:
                raise Malformed("put ids must be 16 bytes long")
        status, seen, result = STORED, 0, obj
        if message.durable == SYNCED and self.store.durability == "memory":
            status = NOT_DURABLE
        elif not self._replica.has_room(obj, b"" if hint_target else storage_key):
            status = NO_SPACE
        elif hint_target and self._cluster.has_departed(self._me):
            # A departing node cannot promise to keep a hint. If it is removed with DISCARD, it
            # drops hints that may have counted toward W.
            status = HINT_REFUSED if not message.needed else NO_SPACE
        elif hint_target:
            if self.copy.hints.add(
                storage_key, hint_target, obj, bool(message.needed), self._turn.wall_ms, superseded
            ):
                for put_id in superseded:
                    self._replica.ids.remember(put_id, partition)
            else:
                status = HINT_REFUSED
        elif self._me not in self._table.writers(partition):
            # The sender or this node has an outdated ownership record.
            if counts or not self._routing.reject_if_stale(
                sender, req, partition, message.ver, message.phase
            ):
                self._stats["not_an_owner"] += 1
            return
        else:
            replica = self._replica
            result, seen = replica.accept(partition, storage_key, obj, superseded, message.actor)
            if not counts and req:
                replica.hinted_ms = self._turn.now_ms
                replica.ids.extend_retention()  # the sender's PONG may not have reported it yet
        if message.durable and status == STORED and not self.store.slow_syncs:
            self._turn.sync = True
        if req:
            returned = b"" if result == obj else result
            ahead = 1 if returned and not self._replica.forks.include(obj) else 0
            response = m.ReplicateOk(req=req, status=status, seen=seen, obj=returned, ahead=ahead)
            self._replies.outbox.append((sender, response))
            if returned:
                self._budget.charge_response(sender, len(returned), self._turn.step)

    def store_batch(self, sender: str, batch: m.ReplicateBatch) -> list[m.BatchRow]:
        """Store the rows that simply replace the local ones, and return the others."""
        if self._turn.is_paused or not self.store.has_free_space():
            return batch.rows
        ownerships, partitions, me = self._table.ownerships, self._table.partitions, self._me
        rows: dict[bytes, m.BatchRow] = {}
        others: list[m.BatchRow] = []
        for row in batch.rows:
            _, key, ver, phase, _, _, _ = row
            storage_key = ring.storage_key(key, partitions)
            ownership = ownerships[partition_of_storage_key(storage_key)]
            is_current = ownership.ver == ver and ownership.phase == phase  # F1
            if is_current and me in ownership.current and storage_key not in rows:
                rows[storage_key] = row
            else:
                others.append(row)
        reqs = [rows.pop(storage_key)[0] for storage_key in self._replica.overwrite_many(rows)]
        if reqs:
            self._replies.outbox.append((sender, m.BatchOk(reqs=reqs)))
        return [*rows.values(), *others]

    def on_fetch(self, sender: str, message: m.Fetch, sent_at_ms: int) -> None:
        """Return the local object and whether it counts toward R.

        A coordinator whose earlier responses fill its share of the budget gets none, and asks
        again. It always gets the first, so nodes with full budgets never wait for each other.
        """
        storage_key = ring.storage_key(message.key, self._table.partitions)
        partition = partition_of_storage_key(storage_key)
        if self._routing.reject_if_stale(
            sender, message.req, partition, message.ver, message.phase
        ):
            return
        record, counts = self.copy.for_reader(partition, storage_key)
        is_lost = not counts and self._replica.is_lost(partition, storage_key)
        if record[:CHECKSUM_BYTES] == message.check and not is_lost:
            response = m.Fetched(req=message.req, status=SAME, counts=int(counts), obj=b"")
        elif len(record) > self._budget.small_bytes and self._budget.is_over_share(sender):
            self._stats["over_budget"] += 1
            return
        else:
            self._budget.charge_response(sender, len(record), self._turn.step)
            status, obj = m.LOST_OBJECT if is_lost else OBJECT, record[CHECKSUM_BYTES:]
            response = m.Fetched(req=message.req, status=status, counts=int(counts), obj=obj)
        self._replies.reply(sender, response, self._turn.step, message.key)

    def on_ask_id(self, sender: str, message: m.AskId, sent_at_ms: int) -> None:
        """Report whether a put id was applied here, and return the row."""
        storage_key = ring.storage_key(message.key, self._table.partitions)
        partition = partition_of_storage_key(storage_key)
        if self._routing.reject_if_stale(
            sender, message.req, partition, message.ver, message.phase
        ):
            return
        obj = self.copy.obj(storage_key, self._me in self._table.writers(partition))
        known = self._replica.has_applied(message.put_id, dvv.decode(obj))
        status = self._failback.on_ask_id(sender, message)
        status |= self._replica.ledger.key_state(storage_key, obj) << m.KEY_STATE_SHIFT
        counts = int(self._replica.counts_toward_r(partition, storage_key, obj))
        if isinstance(message, m.AskIdUnlessSame):
            is_same = encode_record(storage_key, obj)[:CHECKSUM_BYTES] == message.check
            obj = b"" if is_same else obj
        response = m.IdIs(req=message.req, known=int(known), obj=obj, status=status, counts=counts)
        self._budget.charge_response(sender, len(obj), self._turn.step)
        depends_on_commit = obj or known or status & m.ACCEPTS_FAILBACK
        replies = self._replies
        (replies.outbox if depends_on_commit else replies.ahead).append((sender, response))

    def compare(self, sender: str, batch: m.LookupBatch) -> list[m.LookupRow]:
        """Respond to the lookups to which this replica has nothing to add, and return the others.

        The sender's row lacks the put, so an equal row does too.
        """
        replica, table = self._replica, self._table
        storage_keys = [ring.storage_key(row[1], table.partitions) for row in batch.rows]
        has_status = replica.has_damage or self._failback.remaining_ms()
        records = [] if has_status else replica.records(storage_keys)
        reqs, others = [], []
        for row, storage_key, record in zip(batch.rows, storage_keys, records, strict=False):
            req, _, ver, phase, put_id, check = row
            partition = partition_of_storage_key(storage_key)
            ownership = table.ownerships[partition]
            if (
                record[:CHECKSUM_BYTES] == check
                and ownership.ver == ver  # F1
                and ownership.phase == phase
                and self._me in ownership.current
                and put_id not in replica.superseded_ids
                and replica.counts_toward_r(partition, storage_key, record)
            ):
                reqs.append(req)
            else:
                others.append(row)
        if reqs:
            self._replies.ahead.append((sender, m.SameRows(reqs=reqs)))
        return others + batch.rows[len(records) :]

    def direct_read(self, request: m.Get, client: bytes = b"") -> m.GetOk | None:
        """Return the local replica's response to a direct read, or None if it cannot count.

        The client queries the other replicas itself. No merge is needed if their checksums and
        epochs match. `client` is given during a step.
        """
        table, replica = self._table, self._replica
        storage_key = ring.storage_key(request.key, table.partitions)
        partition = partition_of_storage_key(storage_key)
        local = table.local(partition)
        if not local.is_reader or request.pr or request.sites:
            return None
        record = replica.record(storage_key)
        if not replica.counts_toward_r(partition, storage_key, record):
            return None
        needed = local.default_read_size
        if request.r:
            needed = resolve_level(request.r, local.default_r, len(local.readers))
        if client and len(record) > self._budget.small_bytes:
            # Also for a checksum, so that each replica admits as many reads as the others.
            self._budget.charge_response(client, len(record), self._turn.step)
        response = m.GetOk(
            req=request.req,
            context=b"",
            values=[],
            acked=[self._me],
            part=local.epoch * 256 + needed,
            check=record[:CHECKSUM_BYTES],
            last_write_wins=False,
            expiry_origin=0,
        )
        if not request.flags & BRIEF:
            self._add_values(response, request, dvv.decode(record[CHECKSUM_BYTES:]))
        return response

    def _add_values(self, response: m.GetOk, request: m.Get, clock: dvv.Clock) -> None:
        visibility = self._visibility
        response.context = visibility.seal_context(request.key, clock)
        last_write_wins = response.last_write_wins = visibility.is_last_write_wins(request.key)
        visible = visibility.visible_values(clock, last_write_wins)
        if visible:
            response.values = response_values(visible)
            response.written_ms = dvv.written_ms(visible[0])
            if visible[0][dvv.EXPIRES_MS]:
                response.expiry_origin = visibility.expiry_origin(request.key, visible)
            if len(visible) > 1 and dvv.are_identical(visible):
                response.identical = 1
        if request.flags & m.WITH_DOTS:
            response.dots = dvv.dots_of(clock, visible)
