"""Comparison of saved CRDT states with live ones, and their preparation for a rollback."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from hashlib import blake2b

from dynamo.core.values import crdt
from dynamo.core.values.causal_context import untagged
from dynamo.core.values.context import peek
from dynamo.core.values.crdt import FLAG, MAP, SET, CrdtState, DotStore
from dynamo.core.values.dvv import ACTOR_BYTES


def is_state(payload: bytes) -> bool:
    """Whether a payload is a CRDT state."""
    return payload[:1] == crdt.CRDT_TAG


def content(payload: bytes) -> Hashable:
    """Return what a reader sees of a payload, without the causal history of a CRDT."""
    if not is_state(payload):
        return payload
    state = crdt.decode(payload)
    return _content(state.kind, state.store)


def _content(kind: int, store: DotStore) -> Hashable:
    if kind == MAP:
        return kind, frozenset((key, _content(key[0], below)) for key, below in store.items())
    if kind == SET:
        return kind, frozenset(store)
    return kind, crdt.value(CrdtState(kind, store=store), bytes)


def is_absorbed(payload: bytes, stored: Iterable[bytes]) -> bool:
    """Whether a stored state already includes, or has removed, every change in `payload`."""
    if not is_state(payload):
        return False
    saved = crdt.decode(payload)
    states = (crdt.decode(other) for other in stored if is_state(other))
    return any(
        crdt.encode(crdt.merge([state, saved])) == crdt.encode(state)
        for state in states
        if state.kind == saved.kind
    )


def reissued(payload: bytes, stored: Iterable[bytes], context: bytes) -> bytes:
    """Return a saved state as new changes that supersede everything in `context` and `stored`.

    Later states have removed the saved dots (T2), so any merge with one of them would undo a
    rollback that reused those dots or their tags. The new actors derive from the input: if two
    attempts are both applied, they merge into one instead of doubling a counter.
    """
    if not is_state(payload):
        return payload
    saved = crdt.decode(payload)
    known = crdt.merge_contexts(saved.known, peek(context))
    for other in filter(is_state, stored):
        known = crdt.merge_contexts(known, crdt.split_payload(other)[1])
    stem = blake2b(context + payload, digest_size=ACTOR_BYTES - 3).digest()
    # Actors keep their order, which breaks ties between the values of a register.
    actors = {old: stem + at.to_bytes(3) for at, old in enumerate(sorted(saved.known))}

    def renamed(kind: int, store: DotStore) -> DotStore:
        if kind in (SET, MAP):
            return {key: renamed(key[0] if kind == MAP else FLAG, s) for key, s in store.items()}
        known.update((actors[old], saved.known[old]) for old, _, _ in store)
        return {untagged((actors[old], n, i)): fields for (old, n, i), fields in store.items()}

    store = renamed(saved.kind, saved.store)
    removed = crdt.uncovered_dots(saved.context().dots, known)
    return crdt.encode(CrdtState(saved.kind, known, removed, store))
