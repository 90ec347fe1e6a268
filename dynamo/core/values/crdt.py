"""CRDTs: counters, sets, registers, flags, and maps of these.

All types share one causal framework (Almeida, Shoker, Baquero 2018). A *state* has a version vector
of the changes it knows, and a store of those still in effect. A change that is known but not stored
was removed.

    A  {tea: (a,1)}  knows a:1            adds jam            {tea: (a,1), jam: (a,2)}  knows a:2
    B  the same                           removes tea         {}                        knows a:1
    merged                                                    {jam: (a,2)}              knows a:2

A *dot* (actor, n, i) identifies the i-th change in the write with row dot (actor, n). Row dots are
never reused (D1), even if a key is deleted and recreated. Separate counters would restart at 1 and
confuse old additions with removed ones. A state knows what the live states of its row knew when it
was written, because the coordinator first merges them.

    leaf      {dot: fields}             flag (), counter (sum,), register (stamp_ms, bytes)
    SET       {element: leaf of ()}     an element is present while any of its adds remains
    MAP       {(type, name): store}

A counter has one running sum per actor, which only that actor's store updates (D3). A sum never
spans a gap in the actor's writes, because another state may have a later sum from within the gap.

`removed` holds dots that a client removed at a node that has not received them yet. They include
`i`, because other changes in the same write must survive. It also holds the gaps in the version
vector, and the tags of resent updates (see `causal_context`).

On disk and on the wire, a state is CRDT_TAG followed by msgpack [type, [actor, n, ...], removed,
store]. Everything is sorted, and dots in the store refer to actors by index.

This module is the specification. Nodes and clients update and merge with `packed`, which is faster.

Invariants
  T1  Merge is commutative, associative and idempotent. Equal states have equal bytes.
  T2  A change that a state knows but does not store was removed, replaced or deleted.
  T3  A remove affects only what its client has read. A concurrent add wins.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import reduce
from typing import Any

import msgspec

from dynamo.core.base.messages import Malformed
from dynamo.core.values.causal_context import GAP, INDEX_BITS, RESENT, SINCE, CausalContext
from dynamo.core.values.causal_context import Dot as Dot
from dynamo.core.values.causal_context import merge_contexts as merge_contexts
from dynamo.core.values.dvv import ACTOR_BYTES, COUNTER_MAX, Context

COUNTER, SET, REGISTER, FLAG, MAP = 1, 2, 3, 4, 5
NAMES = {COUNTER: "counter", SET: "set", REGISTER: "register", FLAG: "flag", MAP: "map"}
# The codec tag of a stored CRDT state. The client's codec defines the other tags.
CRDT_TAG = b"\x05"
DEPTH_MAX = 16
SUM_MAX = (1 << 62) - 1
TIME_MAX = (1 << 64) - 1  # the largest register timestamp that can be encoded, in ms

# Operation verbs. An operation is [path, verb, argument, ...]; see `apply`.
INCREMENT, ADD, REMOVE, WRITE, ENABLE = 1, 2, 3, 4, 5
VERBS = {
    COUNTER: (INCREMENT,),
    SET: (ADD, REMOVE),
    REGISTER: (WRITE,),
    FLAG: (ENABLE, REMOVE),
    MAP: (),
}

# These verbs are safe to apply again at another node. A repeated increment would count twice, and a
# repeated register write could overwrite a later value.
_REPEATABLE = (ADD, REMOVE, ENABLE)

Leaf = dict[Dot, tuple[Any, ...]]
DotStore = dict[Any, Any]  # a leaf, or stores by element or by field

# The types of one entry of a stored leaf: its dot, then its fields.
LEAF_TYPES: dict[int, tuple[type, ...]] = {
    COUNTER: (int, int, int, int),
    REGISTER: (int, int, int, int, bytes),
    FLAG: (int, int, int),
}
# What processing an arbitrary msgpack document can raise.
UNREADABLE = (TypeError, ValueError, LookupError, msgspec.DecodeError, RecursionError)
_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(tuple[int, list[Any], list[Any], msgspec.Raw]).decode
_unpack_list = msgspec.msgpack.Decoder(list[Any]).decode


class TypeMismatch(Exception):
    """A key or map field is used with two different types."""


class OutOfBounds(Exception):
    """An operation would exceed a limit."""


class UnseenAdd(Exception):
    """A remove names additions that its client cannot have read (D4)."""


class CrdtState:
    """An immutable CRDT state: the `known` changes, and the `store` of those still in effect."""

    __slots__ = ("kind", "known", "removed", "store")

    def __init__(
        self,
        kind: int,
        known: Context | None = None,
        removed: frozenset[Dot] = frozenset(),
        store: DotStore | None = None,
    ) -> None:
        self.kind = kind
        self.known = known or {}
        self.removed = removed
        self.store = store or {}

    def context(self) -> CausalContext:
        """Return a new copy of this state's causal context."""
        return CausalContext(self.known, self.removed)


# --- merging --------------------------------------------------------------------------------------


def merge(states: Iterable[CrdtState]) -> CrdtState:
    """Merge states (T1). Raises `TypeMismatch` if their types differ."""
    return reduce(_join, states)


def _join(a: CrdtState, b: CrdtState) -> CrdtState:
    if a.kind != b.kind:
        raise TypeMismatch(f"a {NAMES[a.kind]} and a {NAMES[b.kind]}")
    context, other = a.context(), b.context()
    store = _join_stores(a.kind, context, a.store, other, b.store)
    context.join(other)
    return CrdtState(a.kind, context.known, context.entries(), store)


def covers(a: Context, b: Context) -> bool:
    """Whether context `a` includes everything in `b`."""
    return all(a.get(actor, 0) >= n for actor, n in b.items())


def uncovered_dots(dots: Iterable[Dot], known: Context) -> frozenset[Dot]:
    """The dots that `known` does not cover."""
    return frozenset(dot for dot in dots if dot[1] > known.get(dot[0], 0))


def _join_stores(
    kind: int, a: CausalContext, mine: DotStore, b: CausalContext, theirs: DotStore
) -> DotStore:
    if kind not in (SET, MAP):
        return join_leaves(a, mine, b, theirs)
    merged: DotStore = {}
    for key in {**mine, **theirs}:
        below = key[0] if kind == MAP else FLAG
        store = _join_stores(below, a, mine.get(key, {}), b, theirs.get(key, {}))
        if store:
            merged[key] = store
    return merged


def join_leaves(a: CausalContext, mine: Leaf, b: CausalContext, theirs: Leaf) -> Leaf:
    """Merge two leaves: keep a dot unless the other state knows it and has dropped it."""
    merged = {
        dot: fields
        for dot, fields in mine.items()
        if dot in theirs or not b.has_removed(dot, theirs)
    }
    for dot, fields in theirs.items():
        if dot in merged:
            merged[dot] = max(merged[dot], fields)  # equal, unless D1 is broken
        elif not a.has_removed(dot, mine):
            merged[dot] = fields
    return merged


# --- changing -------------------------------------------------------------------------------------


def apply(
    state: CrdtState, ops: Any, actor: bytes, n: int, wall_ms: int, seen: Context, tag: int = 0
) -> CrdtState:
    """Return `state` after the operations of the write with row dot (actor, n).

        [path, INCREMENT, amount]     [path, WRITE, bytes]      path: [[type, name], ...], or [] for
        [path, ADD, element]          [path, ENABLE]            the top-level value
        [path, REMOVE, element or b"", [actor, n, i, ...]]      the dots that the client read

    A remove also drops dots covered by `seen`, the client's context. Otherwise an older add,
    superseded by the one that the client read, could survive. A `tag` becomes part of each new dot.

    Raises `TypeMismatch`, `OutOfBounds`, `UnseenAdd`, or `Malformed` for an invalid operation.
    """
    context = state.context()
    context.add_write(actor, n)
    gap_end = context.last_gap_end(actor)
    store = _copy(state.kind, state.store)
    unseen: list[Dot] = []
    try:
        for i, (path, verb, *rest) in enumerate(ops, tag << INDEX_BITS):
            kind, below = _find(state.kind, store, path)
            if verb not in VERBS[kind]:
                raise Malformed(f"operation {verb!r} on a {NAMES[kind]}")
            if verb == REMOVE:
                element, dots = rest
                leaf = below.get(element, {}) if kind == SET else below
                unseen += remove_from(leaf, dots, seen, (actor, n))
            else:
                put_into(below, verb, (actor, n, i), gap_end, wall_ms, *rest)
    except (TypeError, ValueError, KeyError, RecursionError) as error:
        # RecursionError: a value that only just decoded can be too deeply nested to format.
        raise Malformed(f"not an operation: {type(error).__name__}") from None
    check_seen(unseen, state.known, seen)
    context.dots.update(unseen)
    return CrdtState(state.kind, context.known, context.entries(), _pruned(state.kind, store))


def check_seen(dots: list[Dot], known: Context, seen: Context) -> None:
    """Raise `UnseenAdd` if a remove names dots that neither the state nor its client knows."""
    if dots and uncovered_dots(dots, merge_contexts(known, seen)):
        raise UnseenAdd("a remove names additions that its context does not cover")


def check_depth(path: Any) -> None:
    """Raise `OutOfBounds` if a path is too long."""
    if len(path) > DEPTH_MAX:
        raise OutOfBounds(f"maps may be nested {DEPTH_MAX} deep, not {len(path)}")


def repeatable(ops: Any) -> bool:
    """Return whether it is safe for two nodes to apply these operations independently."""
    return all(op[1] in _REPEATABLE for op in ops)


def _copy(kind: int, store: DotStore) -> DotStore:
    if kind in (SET, MAP):
        return {key: _copy(key[0] if kind == MAP else FLAG, s) for key, s in store.items()}
    return dict(store)


def _pruned(kind: int, store: DotStore) -> DotStore:
    if kind not in (SET, MAP):
        return store
    pairs = ((key, _pruned(key[0] if kind == MAP else FLAG, s)) for key, s in store.items())
    return {key: below for key, below in pairs if below}


def _find(kind: int, store: DotStore, path: Any) -> tuple[int, DotStore]:
    check_depth(path)
    for below, name in path:
        if kind != MAP or below not in NAMES or type(name) is not str:
            raise Malformed("invalid path to a map field")
        other = next((k for k in NAMES if k != below and store.get((k, name))), None)
        if other is not None:
            raise TypeMismatch(f"the field {name!r} is a {NAMES[other]}, not a {NAMES[below]}")
        kind, store = below, store.setdefault((below, name), {})
    return kind, store


def put_into(
    store: DotStore, verb: int, dot: Dot, gap_end: int, wall_ms: int, argument: Any = b""
) -> None:
    """Apply any operation except a remove, in place. `gap_end` ends the actor's last gap."""
    fits = type(argument) is (int if verb == INCREMENT else bytes)
    if not fits:
        raise Malformed("an argument of the wrong type")
    if verb == INCREMENT:
        # Add to this actor's running sum. Other actors' sums are separate entries.
        earlier = [d for d in store if d[0] == dot[0] and d[1] > gap_end]
        total = argument + sum(store.pop(d)[0] for d in earlier)
        if abs(total) > SUM_MAX:
            raise OutOfBounds(f"a counter cannot go beyond {SUM_MAX:,}")
        store[dot] = (total,)
    elif verb == WRITE:
        # The timestamp must exceed all that it replaces, even with clock skew. Otherwise a third,
        # concurrent value could beat this one after losing to its predecessor. This actor's own
        # value only has to be matched, or frequent writes would outrun the clock.
        stamp_ms = max([wall_ms, *(fields[0] + (d[0] != dot[0]) for d, fields in store.items())])
        if stamp_ms > TIME_MAX:
            raise OutOfBounds("the register's timestamp is at its maximum: delete it first")
        store.clear()
        store[dot] = (stamp_ms, argument)
    else:
        leaf = store.setdefault(argument, {}) if verb == ADD else store
        leaf.clear()
        leaf[dot] = ()


def remove_from(leaf: Leaf, flat: list[Any], seen: Context, batch: tuple[bytes, int]) -> list[Dot]:
    """Drop the dots that the client read or that this batch added. Returns the named dots.

    A dot with the same tag as a named one is another attempt of the same addition.
    """
    dots = [_dot(*flat[at : at + 3]) for at in range(0, len(flat), 3)]
    if any(i >= GAP or actor in (SINCE, RESENT) for actor, _, i in dots):
        raise Malformed("a dot out of range")
    tagged = [i for _, _, i in dots if i >> INDEX_BITS]
    for dot in list(leaf):
        if dot in dots or dot[2] in tagged or dot[1] <= seen.get(dot[0], 0) or dot[:2] == batch:
            del leaf[dot]
    return dots


def _dot(actor: Any, n: Any, i: Any) -> Dot:
    if type(actor) is not bytes or len(actor) != ACTOR_BYTES or type(n) is not int:
        raise Malformed("not a dot")
    if not 0 < n <= COUNTER_MAX or type(i) is not int or i < 0:
        raise Malformed("a dot out of range")
    return actor, n, i


# --- reading --------------------------------------------------------------------------------------


def value(state: CrdtState, decode: Callable[[bytes], Any]) -> Any:
    """Return the state as an int, set, bool, dict or register value, decoding with `decode`."""
    return _value(state.kind, state.store, decode)


def _value(kind: int, store: DotStore, decode: Callable[[bytes], Any]) -> Any:
    if kind == COUNTER:
        return sum(fields[0] for fields in store.values())
    if kind == SET:
        return {decode(element) for element in store}
    if kind == FLAG:
        return bool(store)
    if kind == REGISTER:
        return decode(max((f, dot) for dot, f in store.items())[0][1]) if store else None
    return {name: _value(below, store[below, name], decode) for below, name in sorted(store)}


def has_mixed_sum(kind: int, store: DotStore, seen: Context) -> bool:
    """Whether a counter has a running sum that `seen` may cover only in part."""
    if kind == MAP:
        return any(has_mixed_sum(field[0], below, seen) for field, below in store.items())
    return kind == COUNTER and any(0 < seen.get(actor, 0) < n for actor, n, _ in store)


# --- serialization


def encode(state: CrdtState) -> bytes:
    """The payload that stores a state, with its tag."""
    known = dict(sorted(state.known.items()))
    places = {actor: place for place, actor in enumerate(known)}
    return join_payload(state.kind, known, state.removed, _packed(state.kind, state.store, places))


def join_payload(
    kind: int, known: Context, removed: frozenset[Dot], store: list[Any] | msgspec.Raw
) -> bytes:
    """Build a payload around a store that is already in the stored form."""
    vector = [part for entry in known.items() for part in entry]
    dots = [part for dot in sorted(removed) for part in dot]
    return CRDT_TAG + _pack([kind, vector, dots, store])


def _packed(kind: int, store: DotStore, places: dict[bytes, int]) -> list[Any]:
    if kind == SET:
        return [x for key in sorted(store) for x in (key, pack_leaf(store[key], places))]
    if kind == MAP:
        return [x for key in sorted(store) for x in (*key, _packed(key[0], store[key], places))]
    return pack_leaf(store, places)


def pack_leaf(leaf: Leaf, places: dict[bytes, int]) -> list[Any]:
    """The stored form of a leaf. `places` gives the index of each actor."""
    flat: list[Any] = []
    for (actor, n, i), fields in sorted(leaf.items()):
        flat += (places[actor], n, i, *fields)
    return flat


def decode(payload: bytes) -> CrdtState:
    """Decode and validate a whole payload. Raises `Malformed`."""
    kind, known, removed, store = split_payload(payload)
    packed = unpack_store(store)
    try:
        return CrdtState(kind, known, removed, _unpacked(kind, packed, [*known.items()], DEPTH_MAX))
    except UNREADABLE as error:
        raise invalid(error) from None


def split_payload(payload: bytes) -> tuple[int, Context, frozenset[Dot], msgspec.Raw]:
    """The inverse of `join_payload`. Raises `Malformed`, but does not validate the store."""
    try:
        if payload[:1] != CRDT_TAG:
            raise ValueError("wrong tag")
        kind, vector, removed, store = _unpack(memoryview(payload)[1:])
        if kind not in NAMES:
            raise ValueError("unknown type")
        known = dict(zip(vector[::2], vector[1::2], strict=True))
        for actor, n in known.items():
            _dot(actor, n, 0)
        dots = frozenset(_dot(*removed[at : at + 3]) for at in range(0, len(removed), 3))
    except UNREADABLE as error:
        raise invalid(error) from None
    return kind, known, dots, store


def kind_of(payload: bytes) -> int:
    """The type of the state in a payload, without decoding the rest. Raises `Malformed`."""
    return split_payload(payload)[0]


def unpack_store(store: msgspec.Raw) -> list[Any]:
    """Decode a store into the flat lists of the stored form. Raises `Malformed`."""
    try:
        return _unpack_list(store)
    except UNREADABLE as error:
        raise invalid(error) from None


def validate(payload: bytes) -> None:
    """Raise `Malformed` unless a payload is valid and sorted, which `packed` relies on."""
    kind, known, _, store = split_payload(payload)
    try:
        _validate(kind, unpack_store(store), [*known.items()], DEPTH_MAX)
    except UNREADABLE as error:
        raise invalid(error) from None


def _validate(kind: int, packed: list[Any], known: list[tuple[bytes, int]], depth: int) -> None:
    if type(packed) is not list or depth < 0:
        raise ValueError("a store is not a list, or is nested too deeply")
    if kind not in (SET, MAP):
        unpack_leaf(kind, packed, known)
        return
    last = None
    for key, below in _entries(kind, packed):
        if last is not None and key <= last:
            raise ValueError("entries are not in ascending order")
        _validate(key[0] if kind == MAP else FLAG, below, known, depth - (kind == MAP))
        last = key


def _entries(kind: int, packed: list[Any]) -> Iterable[tuple[Any, list[Any]]]:
    if kind == SET:
        if set(map(type, packed[::2])) - {bytes}:
            raise ValueError("a set element is not a byte string")
        return zip(packed[::2], packed[1::2], strict=True)
    if set(map(type, packed[1::3])) - {str}:
        raise ValueError("a field name is not a string")
    return zip(zip(packed[::3], packed[1::3], strict=True), packed[2::3], strict=True)


def invalid(cause: Exception) -> Malformed:
    """The error for a payload that is not a valid state."""
    return Malformed(f"not a convergent value: {cause}")


def _unpacked(kind: int, packed: list[Any], known: list[tuple[bytes, int]], depth: int) -> DotStore:
    if depth < 0:
        raise ValueError("nested too deeply")
    if kind == SET:
        return {key: unpack_leaf(FLAG, leaf, known) for key, leaf in _entries(kind, packed)}
    if kind == MAP:
        fields = _entries(kind, packed)
        return {key: _unpacked(key[0], below, known, depth - 1) for key, below in fields}
    return unpack_leaf(kind, packed, known)


def unpack_leaf(kind: int, packed: list[Any], known: list[tuple[bytes, int]]) -> Leaf:
    """The inverse of `pack_leaf`. Raises one of `UNREADABLE` for an invalid leaf."""
    types = LEAF_TYPES[kind]
    width = len(types)
    if len(packed) != width:
        if len(packed) % width:
            raise ValueError("a truncated leaf")
        leaf: Leaf = {}
        for at in range(0, len(packed), width):
            leaf |= unpack_leaf(kind, packed[at : at + width], known)
        return leaf
    fields: tuple[Any, ...]
    if kind == FLAG:  # once per set element, so worth a shortcut
        place, n, i = packed
        fields, typed = (), type(place) is type(n) is type(i) is int
    else:
        place, n, i = packed[:3]
        fields, typed = tuple(packed[3:]), tuple(map(type, packed)) == types
    actor, latest = known[place]
    if not typed or place < 0 or i < 0 or not 0 < n <= latest:
        raise ValueError("a dot is invalid or not covered by the version vector")
    return {(actor, n, i): fields}
