"""Checks that no node stores a conditional put beside a delete that the put has not seen (I17).

Clients cannot tell this from a put that another node stored before the delete arrived there, so the
check uses the row that the coordinator has just built.
"""

from __future__ import annotations

from collections.abc import Iterator

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.coordinator.batches import PutBatch
from dynamo.core.coordinator.put_state import REPLICATE, PutOperation
from dynamo.core.node import Node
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
        for key, flags, obj in _new_puts(node):
            if flags & (m.IF_SAME | m.DELETE | m.UNREAD) == m.IF_SAME and _has_delete(obj):
                text = f"{host.name} stores a conditional put beside a delete that it has not seen"
                self.oracle.accuse("I17", key, text)


def _new_puts(node: Node) -> Iterator[tuple[bytes, int, bytes]]:
    """Yield the key, flags and row of each put that has just been stored and is in flight."""
    now_ms = node.turn.now_ms
    for req, op in node.operations.pending.items():
        if isinstance(op, PutBatch) and op.stored_ms == now_ms:
            _, obj, *_ = op.puts[req].stored
            yield op.puts[req].request.key, op.request.flags, obj
        elif isinstance(op, PutOperation) and op.phase == REPLICATE:
            state = op.replication
            if state.n > 0 and state.stored_ms == now_ms:
                yield op.key, op.options.flags, state.obj


def _has_delete(obj: bytes) -> bool:
    flags = (value[dvv.FLAGS] for value in dvv.values_of(dvv.decode(obj)))
    return any(x & (dvv.TOMBSTONE | dvv.RELEASED) == dvv.TOMBSTONE for x in flags)
