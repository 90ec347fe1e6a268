"""Delivers hints to their target replicas, and reroutes them when ownership changes.

    replicas a (coordinator), b and c (down); fallback node d
      a -> b REPLICATE              b stores and acknowledges
      a -> d REPLICATE home=c       d stores a hint and acknowledges for c
      ... c comes back ...
      d -> c REPLICATE              an ordinary merge
      c -> d REPLICATE_OK           d deletes the hint unless it was written again

Invariants
  H1  A hint is deleted only after its target has durably acknowledged its object. For a hint that
      refers to the local row, that is the row when the hint was last written, or a later one: later
      puts replicate themselves, and waiting for them would keep a hot key's hint indefinitely. With
      durability "interval", delivery requests a sync. Otherwise a power failure on the target could
      cost a durable=True put one of its W synced replicas.
  H5  A hint is rerouted to all current replicas when its target stops owning the partition, and no
      earlier. The hint may have counted toward W, and the replacement may have copied from replicas
      that lack the write (riak_core#154). Other stores drop such hints or cannot shut down because
      of them (CASSANDRA-21217).

A target that is DOWN or removed keeps its hints while the ownership record lists it. A rerouting
node that owns the partition merges the hint into its own row. A node outside the cluster converts
all its hints to rows, because members reject its hints but may accept its rows (see
`row_handover`).

A fallback node that has delivered a hint in its own site then sends it to the other sites too. The
put's coordinator may have lost its disk before it did, and `site_lag` would not know.

At most `hint_batch` hints are in flight per target, and fewer while client requests are queuing.
Delivery follows the target's response rate and cannot flood a node that has just restarted.

Sources: Dynamo §4.6; riak_core#154; scylladb#8863, #12805; CASSANDRA-21217.
"""

from __future__ import annotations

from itertools import islice
from typing import NamedTuple

from dynamo.core.base import messages as m
from dynamo.core.base.background_requests import RESEND_MS, RequestIds
from dynamo.core.base.messages import STORED, SYNCED_IF_KEPT
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.hints.hints import Hints, with_hint_target
from dynamo.core.rows.replica import Replica
from dynamo.core.values.records import HintRow

# Maximum hints and bytes rerouted per step.
REROUTE_ROWS = 64
REROUTE_BYTES = 1 << 20
SLOW_BYTES_PER_MS = 500  # the slowest link on which a hint arrives before its timeout
# Set in the request ids of hint deliveries, to distinguish their acknowledgements from those of
# client writes.
OF_HINTS = RequestIds.HINTS.value


class Delivery(NamedTuple):
    """A hint in flight."""

    hint_target: str
    storage_key: bytes
    obj: bytes
    due_ms: int  # when the delivery times out


class HintDelivery:
    """Tracks hint deliveries and reroutes hints after ownership changes."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._outbox = context.outbox
        self.stats = context.stats
        self._cluster = context.component(ClusterState)
        self._table = context.component(OwnershipTable)
        self._hints = context.component(Hints)
        self._replica = context.component(Replica)
        self._detector = context.component(FailureDetector)
        self._seq = context.request_id_base | RequestIds.HINTS
        self._now_ms = 0
        self._seen = (-1, -1)  # the ring state that `to_reroute` was computed from
        self._in_flight: dict[int, Delivery] = {}  # request -> delivery

    # --- rerouting hints whose target is no longer a replica (H5)

    def _find_hints_to_reroute(self) -> None:
        hints = self._hints
        seen = (self._table.changes, self._cluster.membership_version)
        if seen != self._seen:
            self._seen = seen
            hints.to_reroute = {
                partition: b""
                for hint_target, partition_ids in hints.partition_counts.items()
                for partition in partition_ids
                if hints.is_former_replica(hint_target, partition)
            }

    def _reroute(self) -> None:
        """Reassign a bounded batch of hints to their partitions' current replicas."""
        hints = self._hints
        rows_left, bytes_left = REROUTE_ROWS, REROUTE_BYTES
        for partition, at in list(hints.to_reroute.items()):
            low, high = ring.partition_range(partition)
            if self._targets(partition) is None:
                del hints.to_reroute[partition]  # no target exists until the ring changes
                continue
            for storage_key, record in hints.page(at or low, high, rows_left, bytes_left):
                rows_left -= 1
                bytes_left -= len(record)
                hints.to_reroute[partition] = storage_key + b"\0"
                row = hints.read(storage_key, record)
                if row is not None:
                    self._reroute_hint(partition, storage_key, row)
            if rows_left <= 0 or bytes_left <= 0:
                return
            del hints.to_reroute[partition]

    def _targets(self, partition: int) -> list[str] | None:
        """Return the partition's other replicas that are members, or None if it has no replica."""
        replicas = [
            name for name in self._table.writers(partition) if not self._cluster.has_departed(name)
        ]
        return [name for name in replicas if name != self._cluster.name] if replicas else None

    def _reroute_hint(self, partition: int, storage_key: bytes, row: HintRow) -> None:
        former = [
            hint_target
            for hint_target in row.hint_targets
            if self._hints.is_former_replica(hint_target, partition)
        ]
        if not former:
            return
        hint_targets = [
            hint_target for hint_target in row.hint_targets if hint_target not in former
        ]
        for hint_target in self._targets(partition) or ():
            hint_targets = with_hint_target(hint_targets, hint_target)
        if row.obj and self._cluster.name in self._table.writers(partition):
            self._replica.merge(partition, storage_key, row.obj, row.superseded)
        self._hints.set_targets(storage_key, row, hint_targets)
        self.stats["hints_rerouted"] += len(former)

    def _convert_to_rows(self) -> None:
        """Convert hints to local rows, because a node outside the ring may only offer rows."""
        hints = self._hints
        for storage_key, record in hints.page(b"", b"\xff" * 3, REROUTE_ROWS, REROUTE_BYTES):
            row = hints.read(storage_key, record)
            if row is None:
                continue
            if row.obj:
                self._replica.merge(
                    partition_of_storage_key(storage_key), storage_key, row.obj, row.superseded
                )
            hints.set_targets(storage_key, row, [])
            self.stats["hints_rerouted"] += len(row.hint_targets)

    # --- delivery -----------------------------------------------------------------------------

    def run(self, now_ms: int, backoff: float = 1.0) -> None:
        """Send hints to every reachable target. `backoff` is the backoff factor from `throttle`."""
        hints = self._hints
        self._now_ms = now_ms
        if self._in_flight:
            self._expire_deliveries(now_ms)
        if not hints.pending:
            hints.to_reroute.clear()
        elif not self._cluster.is_member(self._cluster.name):
            self._convert_to_rows()
        else:
            self._find_hints_to_reroute()
            if hints.to_reroute:
                self._reroute()
        if hints.has_work:
            hints.has_work = False
            window = max(1, int(self._config.hint_batch / backoff))
            for hint_target, pending in list(hints.pending.items()):
                if self._detector.state(hint_target) == "up":
                    self._send(hint_target, pending, now_ms, window)

    def _send(self, hint_target: str, pending: dict[bytes, int], now_ms: int, window: int) -> None:
        in_flight = {
            storage_key: len(obj)
            for to, storage_key, obj, _ in self._in_flight.values()
            if to == hint_target
        }
        room, size = window - len(in_flight), sum(in_flight.values())
        if size >= self._config.hint_batch_bytes:
            return  # resumes after a response or a timeout
        for storage_key in list(islice(pending, self._config.hint_batch * 2)) if room > 0 else ():
            if storage_key in in_flight or self._hints.is_former_replica(
                hint_target, partition_of_storage_key(storage_key)
            ):
                continue
            sent = self._deliver(hint_target, storage_key, now_ms)
            if not sent:
                # Nothing was sent, so no response will trigger the next delivery.
                self._hints.has_work = self._replica.turn.awake = True
                continue
            size += sent
            room -= 1
            if room <= 0 or size >= self._config.hint_batch_bytes:
                return

    def _deliver(self, hint_target: str, storage_key: bytes, now_ms: int) -> int:
        row = self._hints.row(storage_key)
        if row is None:  # just found to be corrupt
            return 0
        obj, superseded = row.obj, row.superseded
        if not obj:
            # If the local row was lost and restored, it may no longer supersede these puts.
            obj = self._replica.obj(storage_key)
            superseded = tuple(
                put_id for put_id in superseded if put_id in self._replica.superseded_ids
            )
        if not obj:
            # The local row that the hint refers to was quarantined as corrupt. The target would
            # acknowledge an empty object, and the hint would be deleted without any repair.
            self._hints.abandon(storage_key)
            return 0
        self._seq += 1
        req = self._seq
        wait_ms = RESEND_MS + len(obj) // SLOW_BYTES_PER_MS
        wait_ms = min(wait_ms, self._config.background_timeout_ms)  # `quiet_ms` assumes this
        ownership = self._table.ownerships[partition_of_storage_key(storage_key)]
        self._in_flight[req] = Delivery(hint_target, storage_key, obj, now_ms + wait_ms)
        self._hints.unchanged.add((hint_target, storage_key))
        self._outbox.append(
            (
                hint_target,
                m.Replicate(
                    req,
                    wait_ms,
                    full_key_of(storage_key),
                    ownership.ver,
                    ownership.phase,
                    "",
                    0,
                    SYNCED_IF_KEPT,
                    b"",
                    list(superseded),
                    obj,
                ),
            )
        )
        return len(obj)

    def _end(self, req: int) -> bool:
        """End a delivery, and return whether its hint has not been written since it was sent."""
        hint_target, storage_key, _, _ = self._in_flight.pop(req)
        unchanged = (hint_target, storage_key) in self._hints.unchanged
        self._hints.unchanged.discard((hint_target, storage_key))
        return unchanged

    def _expire_deliveries(self, now_ms: int) -> None:
        # Deliveries expire in sending order, so those behind a large one wait slightly longer.
        while self._in_flight:
            req, (hint_target, storage_key, _, due_ms) = next(iter(self._in_flight.items()))
            if due_ms > now_ms:
                return
            self._end(req)
            pending = self._hints.pending.get(hint_target, {})
            if storage_key in pending:  # move it to the back, since it may never succeed
                pending[storage_key] = pending.pop(storage_key)
            self._hints.has_work = self._replica.turn.awake = True
            self.stats["hints_unanswered"] += 1

    def on_replicate_ok(self, sender: str, message: m.ReplicateOk) -> None:
        """Handle a target's response to a hint delivery."""
        hints = self._hints
        sent = self._in_flight.get(message.req)
        if sent is None or sent.hint_target != sender:
            return
        if message.status != STORED:
            # Leave it in flight until it times out. Otherwise a target with a full disk would be
            # sent the same hint in a tight loop.
            self.stats["hints_put_off"] += 1
            return
        unchanged = self._end(message.req)
        hints.has_work = self._replica.turn.awake = True
        hint_target, storage_key, obj, _ = sent
        row = hints.row(storage_key)
        if row is None or hint_target not in row.hint_targets:
            return
        if unchanged or obj == (row.obj or self._replica.obj(storage_key)):  # H1
            hints.mark_delivered(hint_target, storage_key, self._for_other_sites(sent, row))
        else:
            self.stats["hints_outgrown"] += 1

    def _for_other_sites(self, sent: Delivery, row: HintRow) -> HintRow:
        """Before a fallback node's last local delivery, add the replicas of the other sites."""
        local = self._table.local(partition_of_storage_key(sent.storage_key))
        local_targets = [name for name in row.hint_targets if name in local.writers]
        if not row.obj or not local.remote or local_targets != [sent.hint_target]:
            return row
        row = row._replace(hint_targets=sorted({*row.hint_targets, *local.remote}))
        self._hints.write(sent.storage_key, row)
        return row

    def resend_to(self, name: str) -> None:
        """Clear the deliveries in flight to a peer that has come back, so that they are resent."""
        self._hints.has_work = self._replica.turn.awake = True
        for req in [req for req, sent in self._in_flight.items() if sent.hint_target == name]:
            self._end(req)

    def next_due_ms(self) -> int | None:
        """Return when rerouting or a delivery timeout is next due, or None if there is neither."""
        hints, cluster = self._hints, self._cluster
        if hints.to_reroute or (hints.pending and not cluster.is_member(cluster.name)):
            return self._now_ms
        return next(iter(self._in_flight.values())).due_ms if self._in_flight else None
