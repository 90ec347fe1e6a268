"""Client actions on CRDTs and last-write-wins buckets (checked in `crdts` and `lww`).

count     increment, decrement or read a counter
tag       add an element to a set, remove an observed one, or read the set
fill      atomically add an element to one map field and an amount to another, or read
last      write to a last-write-wins bucket, with or without reading first
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from dynamo.client.calls import changes
from dynamo.client.causality.context import AUTO, Auto
from dynamo.client.errors import DynamoError
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.sim.checkers import lww
from dynamo.sim.checkers.crdts import (
    BUCKET,
    ELEMENTS,
    INNER,
    TOTAL,
    RecordedUpdate,
    crdt_checker,
    has_retry_of,
    kind_of,
    may_apply_twice,
    merged_of,
    shown,
)
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import INFO, Seen, Write
from dynamo.sim.clients.basic_calls import get, put
from dynamo.sim.clients.calls import ObservedCall, OpaqueCall, Steps
from dynamo.sim.clients.workload import OWN_LEVELS, KnownState, Lane, Levels, SimClient, strict

KEYS = 2  # of each type
AMOUNT_MAX = 999


def _levels(client: SimClient) -> Levels:
    """Choose strict quorums half of the time, and sloppy ones otherwise."""
    if client.rng.random() < 0.5:
        return client.spanning(strict(client.world.config, client.copies))
    return OWN_LEVELS


def _key(client: SimClient, name: str) -> bytes:
    return ring.full_key(BUCKET, f"{name}{client.rng.randrange(KEYS)}".encode())


class CrdtCall(OpaqueCall):
    """A read or an update of a CRDT."""

    amount, element, uid = 0, "", ""  # of an update; see `RecordedUpdate`
    saw_retry = False

    def observe(self, op: Op, through: tuple[str, Seen, int] | None) -> KnownState | None:
        if op.response is not None:
            client, values = self._client, op.response.values
            if len(values) > 1:
                client.world.mark("merged for a reader")
            state = merged_of(values, kind_of(op.key))
            self.saw_retry = self.amount < 0 and has_retry_of(state, self.element)
            value, scope = shown(state), client.scope(op.sites)
            crdt_checker(client.world).read(op.key, value, op.started_ms, op.params.pr != 0, scope)
        return None

    def begin_write(self, op: Op) -> Write:
        world = self._client.world
        write = world.oracle.begin_write(op.key, self.uid, None, world.now_ms)
        few_ids = world.oracle.has_few_ids

        def twice() -> bool:
            # Attempts beyond the client's own come from nodes that forwarded the update. A node
            # that remembers very few put ids may also apply an add again.
            return write.attempts > (1 if few_ids else op.sent) or may_apply_twice(op)

        def copied() -> bool:
            return write.attempts > 1 and bool(world.clones.names)

        update = RecordedUpdate(write, self.amount, self.element, twice, copied, self.saw_retry)
        crdt_checker(world).note(op.key, update)
        return write

    def update(self, key: bytes, steps: list[changes.Change], ttl_ms: int = 0) -> Steps[None]:
        """Send one update made of these steps."""
        if ttl_ms:
            crdt_checker(self._client.world).note_ttl(key)
        with suppress(DynamoError):
            ttl = ttl_ms / 1000 or None
            yield from self.run(changes.update(self.calls, key, kind_of(key), steps, ttl))
            if self.writes:
                self.process.model.updated(self.caller.identity, key)
        if self.writes and self.writes[0].status == INFO:
            self._client.world.mark("an update of which nobody knows")


def new_update(
    client: SimClient,
    amount: int,
    element: str = "",
    is_separate: bool = False,
    levels: Levels | None = None,
) -> CrdtCall:
    """Return a call that adds an amount or an element, or removes an element with the amount -1."""
    call = CrdtCall.new(client, levels or _levels(client), is_separate)
    call.amount, call.uid = amount, client.new_uid()
    call.element = element or call.uid
    return call


def read_crdt(client: SimClient, key: bytes) -> Steps[Any]:
    """Read a CRDT, and return its value, or None if the read failed."""
    call = CrdtCall.new(client, _levels(client))
    with suppress(DynamoError):
        yield from call.run(changes.value(call.calls, key, kind_of(key)))
    return call.returned


def add_element(
    client: SimClient, key: bytes, element: str = "", ttl_ms: int = 0, is_separate: bool = False
) -> Steps[Write]:
    """Add an element to a set, and return the write. An element "" is named after the write."""
    call = new_update(client, 1, element, is_separate)
    yield from call.update(key, changes.SetChanges([], list).add(call.element), ttl_ms)
    return call.writes[0]


def count(client: SimClient) -> Lane:
    key = _key(client, "hits")
    if client.rng.random() < 0.25:
        yield from read_crdt(client, key)
        return
    amount = client.rng.randrange(1, AMOUNT_MAX)
    if client.rng.random() < 0.2:
        amount = -amount
    steps = changes.CounterChanges([], list).increment(amount)
    yield from new_update(client, amount).update(key, steps)


def tag(client: SimClient) -> Lane:
    key = _key(client, "tags")
    if client.rng.random() < 0.5:
        yield from add_element(client, key)
        return
    held = yield from read_crdt(client, key)
    if held and client.rng.random() < 0.7:
        call = new_update(client, -1, client.rng.choice(sorted(held)))
        yield from call.update(key, changes.SetChanges([], list).discard(call.element))


def fill(client: SimClient) -> Lane:
    key = _key(client, "maps")
    if client.rng.random() < 0.3:
        yield from read_crdt(client, key)
        return
    call = new_update(client, client.rng.randrange(1, AMOUNT_MAX))
    yield from call.update(key, map_changes(call))


def map_changes(call: CrdtCall) -> list[changes.Change]:
    """Return the changes that add a call's element and amount to a map."""
    block = changes.Block()
    block.fields.set(ELEMENTS).add(call.element)
    block.fields.map(INNER).counter(TOTAL).increment(call.amount)
    return block.changes


class LastWriteCall(ObservedCall):
    """A call in a last-write-wins bucket, whose reads need not include concurrent writes."""

    def observe(self, op: Op, through: tuple[str, Seen, int] | None) -> KnownState | None:
        if op.response is None:
            return None
        client, response = self._client, op.response
        is_strict, scope = op.params.pr != 0, client.scope(op.sites)
        checker = lww.lww_checker(client.world)
        seen = checker.read(op.key, response.values, op.started_ms, is_strict, scope)
        client.note_context(op.key, response.context, seen)
        return KnownState(response.context, seen, [])


def last(client: SimClient) -> Lane:
    key = ring.full_key(lww.BUCKET, f"k{client.rng.randrange(KEYS)}".encode())
    levels, checker = _levels(client), lww.lww_checker(client.world)
    checker.look()
    way = client.rng.choice(("plain", "plain", "blind", "read"))
    basis: KnownState | Auto | None = None if way == "blind" else AUTO
    if way == "read":
        basis = yield from get(client, key, call=LastWriteCall.new(client, levels, True))
        if basis is None or client.rng.random() < 0.5:
            return
    checker.look()
    call, begun_ms = ObservedCall.new(client, levels, is_separate=True), client.world.now_ms
    yield from put(client, key, basis, delete=client.rng.random() < 0.1, call=call)
    if any(isinstance(op.response, m.Conflict) for op in call.ops):
        text = f"{call.writes[0]} got a conflict in a last-write-wins bucket"
        exemption = Exemption.RECREATED_RING.when(checker.excuses(begun_ms))
        client.oracle.accuse("I4", key, text, unless=exemption)
