"""Checks what a coordinator's row held when it stored a conditional put.

    I17  a conditional put or a rewrite is not stored beside a delete that it has not seen
    I17  under last write wins, `modify` replaces no value that it has not read
    I36  a `touch` or a put with IF_EXISTS does not revive a value that has expired on its
         coordinator

Clients cannot tell these cases from a put that another node stored before the other write arrived
there, so the checks use the coordinator's row before and after the step.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.coordinator.batches import PutBatch
from dynamo.core.coordinator.put_state import REPLICATE, PutOperation
from dynamo.core.node import Node
from dynamo.core.values import dvv
from dynamo.core.values.context import peek
from dynamo.core.values.records import CHECKSUM_BYTES, intact
from dynamo.sim.checkers import lww
from dynamo.sim.checkers.checker import Changes, Checker
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import Write
from dynamo.sim.hardware.machine import Host


class NewPut(NamedTuple):
    """A put that a node has just stored."""

    request: m.Put
    obj: bytes  # the resulting row
    superseded: list[bytes]  # put ids
    is_resent: bool  # another node may have stored it already, so it cannot get CONFLICT


class ConditionalPutChecker(Checker):
    """Checks the conditional puts that a node has stored in its last step."""

    numbers = ("I17", "I36")
    spaces = (OBJECTS, HINTS)

    def committed(self, host: Host, first: Changes) -> None:
        node = host.node
        if node is None:
            return
        for put in _new_puts(node):
            write = self.oracle.writes.get(self.world.uids.get(put.request.put_id, ""))
            if write is None:
                continue
            if _is_conditional(put.request, write) and _has_delete(put):
                text = f"{host.name} stores {write} beside a delete that it has not seen"
                self.oracle.accuse("I17", write.key, text)
            if write.change and write.key.startswith(lww.PREFIX):
                self._check_modify(host, write, put, self._row_before(write.key, first))
            if (write.is_touch and not put.is_resent) or put.request.flags & m.IF_EXISTS:
                self._check_live(node, write, put, self._row_before(write.key, first))

    def _row_before(self, key: bytes, first: Changes) -> dvv.Clock:
        storage_key = ring.storage_key(key, self.world.config.partitions)
        record = first.get((OBJECTS, storage_key))
        return dvv.decode(record[CHECKSUM_BYTES:]) if record and intact(storage_key, record) else []

    def _check_modify(self, host: Host, write: Write, put: NewPut, before: dvv.Clock) -> None:
        unread = dvv.ids_of(dvv.discard(before, peek(put.request.context)))
        if erased := [self.world.uids.get(x) for x in put.superseded if x in unread]:
            text = f"{write} replaces {erased} on {host.name}, which its modify has not read"
            self.oracle.accuse("I17", write.key, text, Exemption.NOT_A_LOCK.when(put.is_resent))

    def _check_live(self, node: Node, write: Write, put: NewPut, before: dvv.Clock) -> None:
        has_read_values = before and not dvv.lacks_versions(before, peek(put.request.context))
        if has_read_values and not dvv.live(before, node.turn.wall_ms):
            self.oracle.accuse("I36", write.key, f"{write} revives a value that has expired")


def _new_puts(node: Node) -> Iterator[NewPut]:
    """Yield each put that has just been stored and is in flight."""
    now_ms = node.turn.now_ms
    for req, op in node.operations.pending.items():
        if isinstance(op, PutBatch) and op.stored_ms == now_ms:
            _, obj, _, _, superseded = op.puts[req].stored
            yield NewPut(op.puts[req].request, obj, superseded, False)
        elif isinstance(op, PutOperation) and op.phase == REPLICATE:
            state = op.replication
            if state.n > 0 and state.stored_ms == now_ms:
                yield NewPut(op.request, state.obj, state.superseded, op.maybe_applied)


def _is_conditional(request: m.Put, write: Write) -> bool:
    """With CAUSAL, only a rewrite is. The last attempt of a `modify` that can merge is not."""
    has_condition = request.flags & (m.IF_SAME | m.DELETE | m.UNREAD) == m.IF_SAME
    is_last_attempt = request.mode == m.CAUSAL and not request.stamp_ms
    return bool(write.written_ms_max) or (has_condition and not is_last_attempt)


def _has_delete(put: NewPut) -> bool:
    """A put may leave only a tombstone that has tags, and that it has seen (`resent_updates`)."""
    clock = dvv.decode(put.obj)
    flags = (value[dvv.FLAGS] for value in dvv.values_of(clock) if not value[dvv.PAYLOAD])
    if any(x & (dvv.TOMBSTONE | dvv.RELEASED) == dvv.TOMBSTONE for x in flags):
        return True
    return dvv.has_unseen_delete(clock, peek(put.request.context))
