"""Checks that no node stores a conditional put beside a delete that the put has not seen (I17).

Clients cannot tell this from a put that another node stored before the delete arrived there, so the
check uses the row that the coordinator has just built.
"""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.coordinator.put_state import REPLICATE, PutOperation
from dynamo.core.values import dvv
from dynamo.sim.checkers.checker import Changes, Checker
from dynamo.sim.hardware.machine import Host


class ConditionalPutChecker(Checker):
    """Checks the conditional puts that a node has stored in its last step."""

    numbers = ("I17",)
    spaces = (OBJECTS, HINTS)

    def committed(self, host: Host, first: Changes) -> None:
        node = host.node
        if node is None:
            return
        for op in node.operations.pending.values():
            if not isinstance(op, PutOperation) or op.phase != REPLICATE:
                continue
            is_conditional = op.options.flags & (m.IF_SAME | m.DELETE | m.UNREAD) == m.IF_SAME
            is_new = op.replication.n > 0 and op.replication.stored_ms == node.turn.now_ms
            if is_conditional and is_new and _has_delete(op.replication.obj):
                text = f"{host.name} stores a conditional put beside a delete that it has not seen"
                self.oracle.accuse("I17", op.key, text)


def _has_delete(obj: bytes) -> bool:
    flags = (value[dvv.FLAGS] for value in dvv.values_of(dvv.decode(obj)))
    return any(x & (dvv.TOMBSTONE | dvv.RELEASED) == dvv.TOMBSTONE for x in flags)
