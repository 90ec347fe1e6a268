"""Access to this node's data for a key: its row on a replica, or its hint on a fallback node."""

from __future__ import annotations

from typing import NamedTuple

from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.coordinator.put_state import PutOperation
from dynamo.core.hints.hints import Hints
from dynamo.core.rows.replica import Replica, StoredPut
from dynamo.core.values import dvv
from dynamo.core.values.intents import Action
from dynamo.core.values.records import encode_record
from dynamo.core.values.touches import touch


class LocalRecord(NamedTuple):
    """A record, b"" for none, and whether it counts toward R (R4)."""

    record: bytes
    counts: bool


class LocalCopy:
    """Reads and writes this node's row or hint for a key."""

    def __init__(self, context: NodeContext) -> None:
        self._me = context.name
        self._turn = context.turn
        self.store = context.store
        self._replica = context.component(Replica)
        self._table = context.component(OwnershipTable)
        self.hints = context.component(Hints)

    def obj(self, storage_key: bytes, is_owner: bool) -> bytes:
        """The object held, b"" for none."""
        return self._replica.obj(storage_key) if is_owner else self.hints.peek(storage_key)

    def for_reader(self, partition: int, storage_key: bytes) -> LocalRecord:
        """The record to return for another node's read."""
        if self._me in self._table.owners(partition):
            record = self._replica.record(storage_key)
            return LocalRecord(
                record, self._replica.counts_toward_r(partition, storage_key, record)
            )
        if self._me in self._table.writers(partition):
            return LocalRecord(self._replica.record(storage_key), False)
        obj = self.hints.peek(storage_key)
        return LocalRecord(encode_record(storage_key, obj) if obj else b"", bool(obj))

    # --- puts that are coordinated here -----------------------------------------------------------

    def has_put(self, op: PutOperation) -> bool:
        """Whether the put is stored here and has not been superseded."""
        return op.value[dvv.PUT_ID] in dvv.ids_of(dvv.decode(self.obj(op.storage_key, op.is_owner)))

    def merge_remote(self, op: PutOperation, obj: bytes) -> None:
        """Merge what another node knows of the key."""
        if op.is_owner:
            self._replica.merge(op.partition, op.storage_key, obj)
        else:
            self.hints.add(op.storage_key, op.owners[0], obj, True, self._turn.wall_ms)

    def store_put(self, op: PutOperation, record: bytes, clock: dvv.Clock) -> StoredPut:
        """Store the put under a new dot. On a replica, `record` is the current row."""
        if op.is_owner:
            return self.store_row(op, record, clock)
        return self.hints.store_put(
            op.storage_key,
            op.owners,
            op.context,
            op.value,
            self._turn.wall_ms,
            update=op.update,
            separate_actor=op.intent.action is not Action.ADD_SIBLING,
            replaces=op.request.replaces,
        )

    def store_touch(
        self, op: PutOperation, clock: dvv.Clock, visible: list[dvv.Value]
    ) -> StoredPut:
        """Change the expiry of these values. A touch has no dot, so its id counts as superseded."""
        obj = dvv.encode(touch(clock, visible, op.value) if visible else clock)
        ids = [op.value[dvv.PUT_ID]]
        if op.is_owner:
            obj = self._replica.merge(op.partition, op.storage_key, obj, ids)
        else:
            self._replica.ids.remember_all(ids, op.partition, op.storage_key)
            for name in op.owners:
                self.hints.add(op.storage_key, name, obj, True, self._turn.wall_ms, ids)
        return dvv.decode(obj), obj, b"", 0, ids

    def store_row(self, op: PutOperation, record: bytes, clock: dvv.Clock) -> StoredPut:
        """Like `store_put`, but never as a hint."""
        replaces = op.request.replaces
        self._replica.ids.remember_all(replaces, op.partition, op.storage_key)
        new, obj, actor, n, superseded = self._replica.put(
            op.partition,
            op.storage_key,
            record,
            clock,
            op.context,
            op.value,
            update=op.update,
            separate_actor=op.intent.action is not Action.ADD_SIBLING,
        )
        return new, obj, actor, n, superseded + [x for x in replaces if x not in superseded]

    def store_own_hint(self, op: PutOperation, hint_target: str) -> None:
        """Store a hint that refers to the local row, when no fallback node is available."""
        self.hints.add_own(
            op.storage_key, hint_target, self._turn.wall_ms, op.replication.superseded
        )
