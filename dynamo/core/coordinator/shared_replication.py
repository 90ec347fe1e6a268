"""Replicates a row once for all the puts that add siblings to it in one step.

Each put replicates the whole row, so k concurrent puts would send k²/2 values to every replica.
A put that leaves siblings is therefore stored at once, but replicated after the step's messages:

    clients -> a  PUT x, y, z    a stores [x], [y, x] and [z, y, x]
    a -> b, c     REPLICATE      [x], which has no siblings
    a -> b, c     REPLICATE      [z, y, x], for y and z
    b -> a        REPLICATE_OK   the clients of y and z get PUT_OK

The operation of the last put *carries* the earlier ones, which leave the table. It handles all
timeouts, hints and partition moves, and they share its acknowledgements or its failure. Each keeps
its own dot, and gets a response that describes the row as it left it.

A replica checks only the newest dot of a REPLICATE for a rollback of the coordinator. If it returns
a row without a carried put, `Fanout` replicates that put by itself, which checks its dot too.

Invariant
  C8  A put is carried only by a put with the same options, whose row was built on its own.
"""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.coordinator.fanout import Fanout
from dynamo.core.coordinator.put_options import options_of
from dynamo.core.coordinator.put_state import PutOperation
from dynamo.core.coordinator.requests import Operations
from dynamo.core.values import dvv

DEADLINE_SHARE = 20  # puts share a deadline if theirs differ by at most this part of the time left


class SharedReplication:
    """Groups the sibling puts of a step, and passes one put of each group to `Fanout`."""

    def __init__(self, context: NodeContext) -> None:
        self._turn = context.turn
        self._stats = context.stats
        self._operations = context.component(Operations)
        self._fanout = context.component(Fanout)
        self._groups: dict[bytes, list[PutOperation]] = {}  # by storage key, oldest first
        self._flushed_step = 0

    def clock_of(self, storage_key: bytes, obj: bytes) -> dvv.Clock:
        """Decode a row. The puts of a group share its values, instead of holding a copy each."""
        group = self._groups.get(storage_key)
        if group and group[-1].replication.obj == obj:
            return group[-1].replication.clock
        return dvv.decode(obj)

    def defer(self, op: PutOperation, previous_obj: bytes) -> bool:
        """Hold a put that has just replaced the row `previous_obj`, or else return False."""
        if self._flushed_step == self._turn.step or not _may_share(op):
            return False
        group = self._groups.setdefault(op.storage_key, [])
        if group and (group[-1].replication.obj != previous_obj or not self._is_like(op, group[0])):
            self._replicate(group)
            group.clear()
        group.append(op)
        return True

    def flush(self) -> None:
        """Replicate the puts that are held. Later puts of this step are replicated at once."""
        self._flushed_step = self._turn.step
        while self._groups:
            self._replicate(self._groups.popitem()[1])

    def _is_like(self, op: PutOperation, first: PutOperation) -> bool:
        slack_ms = self._operations.remaining_ms(first) // DEADLINE_SHARE
        if abs(op.deadline_ms - first.deadline_ms) > slack_ms:
            return False
        is_alike = options_of(op.request) == options_of(first.request)
        return is_alike and op.ownership is first.ownership

    def _replicate(self, group: list[PutOperation]) -> None:
        *carried, last = group
        if not last.open:
            return  # the operations of its partition were ended
        if carried:
            self._stats["puts_carried"] += len(carried)
            state = last.replication
            state.carried = carried
            state.superseded = [x for op in group for x in op.replication.superseded]
            for op in carried:
                self._operations.close(op)
                op.replication.obj = b""
            # Each response may be as large as its row.
            self._operations.resize(last, sum([op.size for op in group]))
        self._fanout.send_all(last)


def _may_share(op: PutOperation) -> bool:
    """Whether this is the first attempt of a put, and has added a plain sibling to a row."""
    state = op.replication
    if not (op.is_owner and state.n) or op.request.attempt or op.maybe_applied or op.may_degrade:
        return False
    if op.update is not None or op.value[dvv.FLAGS] & dvv.CRDT or op.request.flags & m.EXPLAIN:
        return False
    return state.has_siblings
