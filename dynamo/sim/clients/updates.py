"""Client actions on CRDTs and last-write-wins buckets (checked in `crdts` and `lww`).

count     increment, decrement or read a counter
tag       add an element to a set, remove an observed one, or read the set
fill      atomically add an element to one map field and an amount to another, or read
last      write to a last-write-wins bucket, with or without reading first
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.core.values import crdt as cv
from dynamo.sim.checkers import lww
from dynamo.sim.checkers.crdts import (
    BUCKET,
    ELEMENTS,
    INNER,
    TOTAL,
    RecordedUpdate,
    crdt_checker,
    may_apply_twice,
    merged_of,
    shown,
)
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import INFO, Write
from dynamo.sim.clients.workload import (
    BLANK,
    OWN_LEVELS,
    KnownState,
    Lane,
    Levels,
    SimClient,
    strict,
)

KEYS = 2  # of each type
AMOUNT_MAX = 999


def _levels(client: SimClient) -> Levels:
    """Choose strict quorums half of the time, and sloppy ones otherwise."""
    if client.rng.random() < 0.5:
        return client.spanning(strict(client.world.config, client.copies))
    return OWN_LEVELS


def _key(client: SimClient, name: str) -> bytes:
    return ring.full_key(BUCKET, f"{name}{client.rng.randrange(KEYS)}".encode())


def _read(
    client: SimClient, key: bytes, kind: int
) -> Generator[list[Any], None, tuple[cv.CrdtState, bytes] | None]:
    levels = _levels(client)
    op = client.reading(key, levels, m.SLOPPY)
    yield [op]
    if op.response is None:
        return None
    state = merged_of(op.response.values, kind)
    if len(op.response.values) > 1:
        client.world.mark("merged for a reader")
    scope = client.scope(levels.sites)
    crdt_checker(client.world).read(key, shown(state), op.started_ms, levels.pr != 0, scope)
    return state, op.response.context


def _update(
    client: SimClient,
    key: bytes,
    kind: int,
    steps_of: Callable[[bytes], list[Any]],
    amount: int,
    element: str = "",
    context: bytes = b"",
    ttl_ms: int = 0,
) -> Generator[list[Any], None, Write]:
    """Send one update made of these steps. An element "" is named after its write."""
    known = KnownState(context, 0, []) if context else BLANK
    op, write, is_strict = client.prepare(key, known, m.CAUSAL, False, None, _levels(client), True)
    element = element or write.uid
    steps = steps_of(element.encode())
    payload = msgspec.msgpack.encode([kind, steps])
    op.params = msgspec.structs.replace(op.params, payload=payload, ttl_ms=ttl_ms)
    op.at_most_once = not cv.repeatable(steps)
    few_ids = client.oracle.has_few_ids

    def twice() -> bool:
        # Attempts beyond the client's own come from nodes that forwarded the update. A node that
        # remembers very few put ids may also apply an add again.
        return write.attempts > (1 if few_ids else op.sent) or may_apply_twice(op)

    def copied() -> bool:
        return write.attempts > 1 and bool(client.world.clones.names)

    crdt_checker(client.world).note(key, RecordedUpdate(write, amount, element, twice, copied))
    yield [op]
    put = client.on_written(op, write, is_strict)
    if put.status == INFO:
        client.world.mark("an update of which nobody knows")
    return write


def add_element(
    client: SimClient, key: bytes, element: str = "", ttl_ms: int = 0
) -> Generator[list[Any], None, Write]:
    """Add an element to a set, and return the write. An element "" is named after the write."""
    return _update(client, key, cv.SET, lambda x: [[[], cv.ADD, x]], 1, element, ttl_ms=ttl_ms)


def count(client: SimClient) -> Lane:
    key = _key(client, "hits")
    if client.rng.random() < 0.25:
        yield from _read(client, key, cv.COUNTER)
        return
    amount = client.rng.randrange(1, AMOUNT_MAX)
    if client.rng.random() < 0.2:
        amount = -amount
    yield from _update(client, key, cv.COUNTER, lambda _: [[[], cv.INCREMENT, amount]], amount)


def tag(client: SimClient) -> Lane:
    key = _key(client, "tags")
    if client.rng.random() < 0.5:
        yield from add_element(client, key)
        return
    read = yield from _read(client, key, cv.SET)
    if read is None or not read[0].store or client.rng.random() < 0.3:
        return
    state, context = read
    held = client.rng.choice(sorted(state.store))
    dots = [part for dot in sorted(state.store[held]) for part in dot]
    yield from _update(
        client,
        key,
        cv.SET,
        lambda element: [[[], cv.REMOVE, element, dots]],
        -1,
        held.decode(),
        context,
    )


def fill(client: SimClient) -> Lane:
    key = _key(client, "maps")
    if client.rng.random() < 0.3:
        yield from _read(client, key, cv.MAP)
        return
    amount = client.rng.randrange(1, AMOUNT_MAX)

    def steps_of(element: bytes) -> list[Any]:
        return [
            [[[cv.SET, ELEMENTS]], cv.ADD, element],
            [[[cv.MAP, INNER], [cv.COUNTER, TOTAL]], cv.INCREMENT, amount],
        ]

    yield from _update(client, key, cv.MAP, steps_of, amount)


def last(client: SimClient) -> Lane:
    key = ring.full_key(lww.BUCKET, f"k{client.rng.randrange(KEYS)}".encode())
    levels, known = _levels(client), None
    checker = lww.lww_checker(client.world)
    checker.look()
    mode = client.rng.choice((m.AUTO, m.AUTO, m.BLIND, m.CAUSAL))
    if mode == m.CAUSAL:
        op = client.reading(key, levels, m.SLOPPY)
        yield [op]
        if op.response is None:
            return
        scope = client.scope(levels.sites)
        seen = checker.read(key, op.response.values, op.started_ms, levels.pr != 0, scope)
        if client.rng.random() < 0.5:
            return
        known = KnownState(op.response.context, seen, [])
    delete = client.rng.random() < 0.1
    checker.look()
    begun_ms = client.world.now_ms
    put = yield from client.put(key, known, mode, delete=delete, levels=levels)
    if put.conflict:
        text = f"{put.write} got a conflict in a last-write-wins bucket"
        exemption = Exemption.RECREATED_RING.when(checker.excuses(begun_ms))
        client.oracle.accuse("I4", key, text, unless=exemption)
