"""CRDT updates and merges that work directly on the stored form.

`crdt` defines the types, and builds several Python objects per element to do so. That is too
slow for the event loop of a node. This module keeps the sorted, flat lists that msgpack decodes to,
finds entries by binary search, and expands only the leaves that change:

    set    [element, leaf, ...]
    map    [type, name, store, ...]
    leaf   [actor index, n, i, *fields, ...]

A small update of a large state does not decode even those lists: it splices the encoded bytes (see
`sorted_array`).

`apply` and `merge` produce the same bytes as the functions of the same name in `crdt`, which
the tests use as the specification. Untouched entries are not validated: a node validates a whole
state when a client first stores it, and a checksum protects it afterwards.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce
from itertools import chain
from math import gcd
from operator import le
from typing import Any, NamedTuple

from msgspec import Raw

from dynamo.core.base.messages import Malformed
from dynamo.core.values import crdt as cv
from dynamo.core.values.causal_context import INDEX_BITS, CausalContext
from dynamo.core.values.crdt import ADD, FLAG, MAP, NAMES, REMOVE, SET, Dot, Leaf
from dynamo.core.values.dvv import Context
from dynamo.core.values.sorted_array import SortedArray

Flat = list[Any]
Stored = Flat | Raw  # decoded, or still encoded
# Smaller stores are always decoded.
SPLICE_BYTES_MIN = 2_048
# A merge skips identical entries in runs of this length.
_RUN = 64
# Updates with more operations decode the whole store.
_SPLICES_MAX = 32


class PackedState(NamedTuple):
    """A `crdt.CrdtState` with its store in the stored form. The lists are never modified.

    Leaves refer to actors by their position in `known`.
    """

    kind: int
    known: Context
    removed: frozenset[Dot]
    store: Stored


def empty(kind: int) -> PackedState:
    """The initial state of a type."""
    return PackedState(kind, {}, frozenset(), [])


def decode(payload: bytes) -> PackedState:
    """Parse a payload without expanding its store. Raises `Malformed`."""
    return PackedState(*cv.split_payload(payload))


def encode(state: PackedState) -> bytes:
    """The payload that stores a state."""
    return cv.join_payload(*state)


def _decoded(store: Stored) -> Flat:
    return cv.unpack_store(store) if isinstance(store, Raw) else store


def set_elements(state: PackedState) -> list[bytes]:
    """The encoded elements of a set. Raises `Malformed` for any store that `crdt.decode` rejects.

    Each check covers the whole store, so no Python code runs for each element.
    """
    store = _decoded(state.store)
    elements, leaves = store[::2], store[1::2]
    if len(store) % 2 or set(map(type, elements)) - {bytes} or not _are_flags(leaves, state.known):
        raise Malformed("not a valid set")
    return elements


def _are_flags(leaves: list[Any], known: Context) -> bool:
    """Whether each leaf is a list of whole dots that the version vector covers."""
    if set(map(type, leaves)) - {list} or gcd(*map(len, leaves)) % 3:  # a length is not 3 * n
        return False
    flat = list(chain.from_iterable(leaves))
    if set(map(type, flat)) - {int} or min(flat, default=0) < 0:
        return False
    places, counters, latest = flat[::3], flat[1::3], list(known.values())
    if 0 in counters or max(places, default=-1) >= len(latest):
        return False
    return all(map(le, counters, map(latest.__getitem__, places), strict=False))


def with_known(state: PackedState, known: Context) -> PackedState:
    """`state` with the version vector `known`, which must include all its actors."""
    known = dict(sorted(known.items()))
    places = {actor: place for place, actor in enumerate(known)}
    moves = [places[actor] for actor in state.known]
    store = state.store
    if moves != list(range(len(moves))):
        try:
            store = _renumbered(state.kind, _decoded(store), moves)
        except cv.UNREADABLE as error:
            raise cv.invalid(error) from None
    return PackedState(state.kind, known, state.removed, store)


def _renumbered(kind: int, store: Flat, moves: list[int]) -> Flat:
    store = store[:]
    if kind == SET:
        store[1::2] = [
            [moves[leaf[0]], leaf[1], leaf[2]] if len(leaf) == 3 else _renumbered(FLAG, leaf, moves)
            for leaf in store[1::2]
        ]
    elif kind == MAP:
        fields = zip(store[::3], store[2::3], strict=True)
        store[2::3] = [_renumbered(below, field, moves) for below, field in fields]
    else:
        for at in range(0, len(store), len(cv.LEAF_TYPES[kind])):
            store[at] = moves[store[at]]
    return store


def _entries(kind: int, store: Flat) -> tuple[list[Any], list[Flat]]:
    """The keys of a set or map in ascending order, and the store of each."""
    if kind == SET:
        return store[::2], store[1::2]
    return list(zip(store[::3], store[1::3], strict=True)), store[2::3]


def _flat(kind: int, keys: list[Any], stores: list[Any]) -> Flat:
    if kind == SET:
        flat: Flat = [None] * (2 * len(keys))
        flat[::2], flat[1::2] = keys, stores
    else:
        flat = [None] * (3 * len(keys))
        flat[::3] = [kind for kind, _ in keys]
        flat[1::3] = [name for _, name in keys]
        flat[2::3] = stores
    return flat


class LeafCodec:
    """Converts the leaves of one state between the stored form and `crdt.Leaf`."""

    __slots__ = ("_known", "places")

    def __init__(self, known: Context) -> None:
        self._known = list(known.items())
        self.places = {actor: place for place, actor in enumerate(known)}

    def expand(self, kind: int, flat: Stored) -> Leaf:
        return cv.unpack_leaf(kind, _decoded(flat), self._known) if flat else {}

    def pack(self, leaf: Leaf) -> Flat:
        return cv.pack_leaf(leaf, self.places) if leaf else []


# --- merging --------------------------------------------------------------------------------------


def merge(states: Iterable[PackedState]) -> PackedState:
    """Merge states of one type. Raises `TypeMismatch` if their types differ, and `Malformed`."""
    return reduce(_join, states)


def _join(a: PackedState, b: PackedState) -> PackedState:
    if a.kind != b.kind:
        raise cv.TypeMismatch(f"a {NAMES[a.kind]} and a {NAMES[b.kind]}")
    context = CausalContext(a.known, a.removed)
    context.join(CausalContext(b.known, b.removed))
    known = dict(sorted(context.known.items()))
    mine, theirs = with_known(a, known).store, with_known(b, known).store
    try:
        store = _Join(a, b, known).stores(a.kind, _decoded(mine), _decoded(theirs))
    except cv.UNREADABLE as error:
        raise cv.invalid(error) from None
    return PackedState(a.kind, known, context.entries(), store)


class _Join:
    """Merges the stores of two states, both renumbered to the actors in `known`."""

    def __init__(self, a: PackedState, b: PackedState, known: Context) -> None:
        self._a = CausalContext(a.known, a.removed)
        self._b = CausalContext(b.known, b.removed)
        self._actors = list(known)
        self._leaves = LeafCodec(known)

    def stores(self, kind: int, mine: Flat, theirs: Flat) -> Flat:
        if mine == theirs:
            return mine
        if kind in (SET, MAP):
            return self._branches(kind, mine, theirs)
        if len(mine) + len(theirs) == len(cv.LEAF_TYPES[kind]):  # one dot, on one side only
            leaf, other = (mine, self._b) if mine else (theirs, self._a)
            return [] if other.has_removed((self._actors[leaf[0]], leaf[1], leaf[2]), ()) else leaf
        left, right = self._leaves.expand(kind, mine), self._leaves.expand(kind, theirs)
        return self._leaves.pack(cv.join_leaves(self._a, left, self._b, right))

    def _branches(self, kind: int, mine: Flat, theirs: Flat) -> Flat:
        (a_keys, a_stores), (b_keys, b_stores) = _entries(kind, mine), _entries(kind, theirs)
        a_end, b_end = len(a_keys), len(b_keys)
        keys: list[Any] = []
        stores: list[Flat] = []
        a = b = next_run = 0
        while a < a_end or b < b_end:
            in_a = a < a_end and (b == b_end or a_keys[a] <= b_keys[b])
            in_b = not in_a or (b < b_end and a_keys[a] == b_keys[b])
            if in_a and in_b and a >= next_run:
                next_run = a + _RUN
                run, below = a_keys[a:next_run], a_stores[a:next_run]
                if run == b_keys[b : b + _RUN] and below == b_stores[b : b + _RUN]:
                    keys += run
                    stores += below
                    a, b = a + len(run), b + len(run)
                    continue
            key = a_keys[a] if in_a else b_keys[b]
            left, right = a_stores[a] if in_a else [], b_stores[b] if in_b else []
            if store := self.stores(key[0] if kind == MAP else FLAG, left, right):
                keys.append(key)
                stores.append(store)
            a, b = a + in_a, b + in_b
        return _flat(kind, keys, stores)


# --- changing -------------------------------------------------------------------------------------


class Branch:
    """A set or map opened for lookups and changes. An empty store stands for an absent entry."""

    __slots__ = ("_entries", "_kinds", "_opened", "_store", "changes", "kind")

    def __init__(self, kind: int, store: Stored) -> None:
        self.kind = kind
        self.changes: dict[Any, Stored] = {}
        self._opened: dict[tuple[int, str], Branch] = {}
        self._entries: SortedArray | dict[Any, Stored]
        if isinstance(store, Raw) and len(store) >= SPLICE_BYTES_MIN:
            self._entries = SortedArray(store, 2 if kind == SET else 3)
            kinds = list(NAMES)
        else:
            store = _decoded(store)
            self._entries = dict(zip(*_entries(kind, store), strict=True))
            kinds = store[::3]
        self._store = store
        self._kinds = dict.fromkeys(kinds if kind == MAP else ())  # field types that may be in use

    def stored_keys(self) -> list[Any]:
        """All elements or fields, before any changes."""
        return _entries(self.kind, _decoded(self._store))[0]

    def has_between(self, low: bytes, high: bytes) -> bool:
        """Whether a set had an element with low <= element < high, before any changes."""
        if isinstance(self._entries, SortedArray):
            return self._entries.has_between(low, high)
        return any(low <= element < high for element in self._entries)

    def get(self, key: Any) -> Stored:
        """The store of an element or field."""
        return self.changes[key] if key in self.changes else self._entries.get(key) or []

    def open(self, field: tuple[int, str]) -> Branch:
        """The set or map in a field of this map."""
        if field not in self._opened:
            self._opened[field] = Branch(field[0], self.get(field))
        return self._opened[field]

    def claim(self, kind: int, name: str) -> None:
        """Prepare to change a field. Raises `TypeMismatch` if it exists with another type."""
        self._kinds[kind] = None
        for other in self._kinds:
            if other != kind and self._has((other, name)):
                raise cv.TypeMismatch(
                    f"the field {name!r} is a {NAMES[other]}, not a {NAMES[kind]}"
                )

    def _has(self, field: tuple[int, str]) -> bool:
        below = self._opened.get(field)
        return bool(self.get(field) or (below and (below.changes or below._kinds)))

    def close(self) -> Stored:
        """The store with all changes applied."""
        for field, below in self._opened.items():
            self.changes[field] = below.close()
        if isinstance(self._entries, SortedArray):
            return self._entries.replaced(self.changes) or []
        entries = self._entries | self.changes
        keys = sorted([key for key, store in entries.items() if store])
        return _flat(self.kind, keys, [entries[key] for key in keys])


class PathEditor:
    """A state opened for `count` lookups or changes by path."""

    __slots__ = ("_field", "_top", "leaves")

    def __init__(self, state: PackedState, count: int) -> None:
        store = _decoded(state.store) if count > _SPLICES_MAX else state.store
        # The value becomes the only field of a map, so that every store has a parent.
        self._field = (state.kind, "")
        self._top = Branch(MAP, [*self._field, store])
        self.leaves = LeafCodec(state.known)

    def find(self, path: Any, claim: bool = False) -> tuple[Branch, tuple[int, str]]:
        """The map that contains the store at `path`, and the field that it is in."""
        parent, field = self._top, self._field
        for kind, name in path:
            if field[0] != MAP or kind not in NAMES or (type(kind), type(name)) != (int, str):
                raise Malformed("invalid path to a map field")
            parent, field = parent.open(field), (kind, name)
            if claim:
                parent.claim(kind, name)
        return parent, field

    def close(self) -> Stored:
        """The store with all changes applied."""
        top = _decoded(self._top.close())
        return top[-1] if top else []


def apply(
    state: PackedState, ops: Any, actor: bytes, n: int, wall_ms: int, seen: Context, tag: int = 0
) -> PackedState:
    """Apply operations under the row dot (actor, n), exactly as `crdt.apply` does."""
    context = CausalContext(state.known, state.removed)
    context.add_write(actor, n)
    gap_end, first = context.last_gap_end(actor), tag << INDEX_BITS
    updated = with_known(state, context.known)
    unseen: list[Dot] = []
    last_path: Any = None
    try:
        tree = PathEditor(updated, len(ops))
        leaves, place = tree.leaves, tree.leaves.places[actor]
        for i, (path, verb, *rest) in enumerate(ops, first):
            if i == first or path != last_path:
                cv.check_depth(path)
                last_path = path
                parent, field = tree.find(path, claim=True)
                kind = field[0]
                if kind == SET:
                    parent = parent.open(field)
            if verb not in cv.VERBS[kind]:
                raise Malformed(f"operation {verb!r} on a {NAMES[kind]}")
            if verb == ADD:
                (element,) = rest
                if type(element) is not bytes:
                    raise Malformed("an argument of the wrong type")
                parent.changes[element] = [place, n, i]
            elif verb == REMOVE:
                element, dots = rest
                key = element if kind == SET else field
                stored = parent.get(key)
                leaf = leaves.expand(FLAG, stored)
                unseen += cv.remove_from(leaf, dots, seen, (actor, n))
                if stored:
                    parent.changes[key] = leaves.pack(leaf)
            else:
                leaf = leaves.expand(kind, parent.get(field))
                cv.put_into(leaf, verb, (actor, n, i), gap_end, wall_ms, *rest)
                parent.changes[field] = leaves.pack(leaf)
        store = tree.close()
    except cv.UNREADABLE as error:
        raise Malformed(f"not an operation: {type(error).__name__}") from None
    cv.check_seen(unseen, state.known, seen)
    context.dots.update(unseen)
    return PackedState(updated.kind, updated.known, context.entries(), store)
