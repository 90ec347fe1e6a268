"""Access to this node's data for a key: its row on a replica, or its hint on a fallback node."""

from __future__ import annotations

from typing import NamedTuple

from dynamo.core.base.messages import BLIND
from dynamo.core.cluster.ring import Table
from dynamo.core.coordinator.put_state import Put
from dynamo.core.hints.hints import Hints
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import seal_record


class Held(NamedTuple):
    """A record, b"" for none, and whether it counts toward R (R4)."""

    record: bytes
    counts: bool


class LocalCopy:
    """Reads, merges and mints where the copy of this node is."""

    __slots__ = ("_me", "_replica", "_table", "_turn", "hints")

    def __init__(self, replica: Replica, me: str, table: Table, hints: Hints) -> None:
        self._replica = replica
        self._turn = replica.turn
        self._me = me
        self._table = table
        self.hints = hints

    def obj(self, skey: bytes, is_owner: bool) -> bytes:
        """The object held, b"" for none."""
        return self._replica.obj(skey) if is_owner else self.hints.peek(skey)

    def for_reader(self, arc: int, skey: bytes) -> Held:
        """What another node is told that reads the key."""
        if self._me in self._table.owners(arc):
            record = self._replica.record(skey)
            return Held(record, self._replica.tells(arc, skey, record))
        if self._me in self._table.writers(arc):
            return Held(self._replica.record(skey), False)
        obj = self.hints.peek(skey)
        return Held(seal_record(skey, obj) if obj else b"", bool(obj))

    # --- puts that are coordinated here -----------------------------------------------------------

    def holds(self, op: Put) -> bool:
        """Whether the put is in there, and nothing has replaced it."""
        return op.value[dvv.PUT_ID] in dvv.ids_of(dvv.decode(self.obj(op.skey, op.is_owner)))

    def take_in(self, op: Put, obj: bytes) -> None:
        """Merge what another node knows of the key."""
        if op.is_owner:
            self._replica.merge(op.arc, op.skey, obj)
        else:
            self.hints.take(op.skey, op.owners[0], obj, True, self._turn.wall_ms)

    def mint(self, op: Put, record: bytes, clock: dvv.Clock) -> None:
        """Write the put's value over what is held: `record` where this node is an owner."""
        apart = op.mode != BLIND
        if op.is_owner:
            minted = self._replica.put(
                op.arc, op.skey, record, clock, op.context, op.value, op.update, apart
            )
        else:
            minted = self.hints.mint(
                op.skey, op.owners, op.context, op.value, self._turn.wall_ms, op.update, apart
            )
        op.clock, op.obj, op.actor, op.n, op.gone = minted

    def keep_for(self, op: Put, home: str) -> None:
        """Mark this node's own row as owed to another owner: nobody else can stand in."""
        self.hints.keep_own(op.skey, home, self._turn.wall_ms, op.gone)
