"""CRDT operations: the methods that users call, and the flows that execute them.

Each type has one class of operations. A handle (see `crdts`) sends each change immediately, while a
map's `with` block collects its changes into one write.

Increments and additions need no read. A removal reads first and names the additions that it saw, so
a concurrent addition survives.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import suppress
from typing import Any

import msgspec

from dynamo.client.calls import crdt_hints as hints
from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import CallContext, WriteArgs
from dynamo.client.calls.responses import response_of
from dynamo.client.calls.view import Key
from dynamo.client.causality.context_cache import logical_time
from dynamo.client.encoding.codec import AUTO, Coder, decode_set
from dynamo.client.errors import CodecError, ConfigurationError, ValueTooLarge, WrongType
from dynamo.client.options import Seconds
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.values import crdt as cv
from dynamo.core.values import edits, packed
from dynamo.core.values.intents import Action

Change = list[Any]  # a `core.values.crdt` operation; in a remove, the element is unencoded
Path = list[tuple[int, str]]
type Put[R] = Callable[[list[Change]], R]

# Set elements and register values always use this codec. Equal elements need equal bytes, and a
# node must merge them without knowing the bucket's codec.
PLAIN = Coder()
# The ranges of encoded elements that are booleans, floats, or extension types such as Decimal.
_OTHER_NUMBERS = [
    (bytes([AUTO, low]), bytes([AUTO, high]))
    for low, high in ((0xC2, 0xC4), (0xC7, 0xCC), (0xD4, 0xD9))
]
# A low estimate of how many changes of one update a node applies per millisecond.
CHANGES_PER_MS = 100


class CrdtChanges[R](hints.UsageHints):
    """Operations on the value at `path` within a key. Each passes its changes to `put`."""

    __slots__ = ("_path", "_put")

    def __init__(self, path: Path, put: Put[R]) -> None:
        self._path = path
        self._put = put


class CounterChanges[R](hints.NotANumber, CrdtChanges[R]):
    """An integer that clients can increment and decrement concurrently."""

    __slots__ = ()

    _NOUN, _HOW_TO_CHANGE = "counter", hints.COUNTER

    def increment(self, by: int = 1) -> R:
        """Add `by`. This does not return the new total: read the handle's `value` for that."""
        if type(by) is not int:
            raise WrongType(f"a counter can only change by whole numbers, not {by!r:.40}")
        if abs(by) > cv.SUM_MAX:
            raise ValueTooLarge(f"a counter cannot go beyond {cv.SUM_MAX:,}")
        return self._put([[self._path, cv.INCREMENT, by]])

    def decrement(self, by: int = 1) -> R:
        """Subtract `by`."""
        return self.increment(-by)


class SetChanges[R](hints.NotACollection, CrdtChanges[R]):
    """A set in which an add wins over a concurrent remove of the same element."""

    __slots__ = ()

    _NOUN, _HOW_TO_CHANGE = "set", hints.SET

    def add(self, *elements: Hashable) -> R:
        """Add elements in one write."""
        return self._put([[self._path, cv.ADD, _element(element)] for element in elements])

    def discard(self, *elements: Hashable) -> R:
        """Remove elements if present. Reads first, and removes only the additions it has read."""
        return self._put([[self._path, cv.REMOVE, element] for element in elements])


class RegisterChanges[R](CrdtChanges[R]):
    """A single value of any type. If writes are concurrent, the last write wins."""

    __slots__ = ()

    _NOUN, _HOW_TO_CHANGE = "register", hints.REGISTER

    def set(self, value: Any) -> R:
        """Replace the value."""
        return self._put([[self._path, cv.WRITE, PLAIN.encode("", value)]])


class FlagChanges[R](CrdtChanges[R]):
    """A boolean for which enabling wins over a concurrent disable."""

    __slots__ = ()

    _NOUN, _HOW_TO_CHANGE = "flag", hints.FLAG

    def enable(self) -> R:
        """Set the flag to True."""
        return self._put([[self._path, cv.ENABLE]])

    def disable(self) -> R:
        """Set the flag to False. Reads first, like `discard` on a set."""
        return self._put([[self._path, cv.REMOVE, None]])


def _check_field_name(name: str) -> None:
    if type(name) is not str:
        raise WrongType(f"map field names must be of type str, not {name!r:.40}")


class MapChanges(hints.NotACollection):
    """The fields of a map inside its block. Nothing is sent before the block ends."""

    __slots__ = ("_path", "_put")

    _NOUN, _HOW_TO_CHANGE = "map", hints.FIELDS

    def __init__(self, path: Path, put: Put[None]) -> None:
        self._path = path
        self._put = put

    def _to(self, kind: int, name: str) -> Path:
        _check_field_name(name)
        return [*self._path, (kind, name)]

    def counter(self, name: str) -> CounterChanges[None]:
        """A field that is a counter."""
        return CounterChanges(self._to(cv.COUNTER, name), self._put)

    def set(self, name: str) -> SetChanges[None]:
        """A field that is a set."""
        return SetChanges(self._to(cv.SET, name), self._put)

    def register(self, name: str) -> RegisterChanges[None]:
        """A field that is a register."""
        return RegisterChanges(self._to(cv.REGISTER, name), self._put)

    def flag(self, name: str) -> FlagChanges[None]:
        """A field that is a flag."""
        return FlagChanges(self._to(cv.FLAG, name), self._put)

    def map(self, name: str) -> MapChanges:
        """A field that is a map of its own."""
        return MapChanges(self._to(cv.MAP, name), self._put)


class Block:
    """Collects the changes of one `with` block."""

    __slots__ = ("changes", "fields", "over")

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self.over = False
        self.fields = MapChanges([], self._take)

    def _take(self, changes: list[Change]) -> None:
        if self.over:
            raise ConfigurationError(
                "this map's `with` block has ended: open a new block to make more changes"
            )
        self.changes += changes


def _element(element: Hashable) -> bytes:
    encoded = PLAIN.encode("", element)
    try:
        hash(PLAIN.decode("", encoded))
    except TypeError:
        raise WrongType(
            f"{element!r:.40} cannot be in a set: it is not hashable when read back"
        ) from None
    return encoded


_VERBS = {
    cv.INCREMENT: "increment",
    cv.ADD: "add",
    cv.REMOVE: "discard",
    cv.WRITE: "set",
    cv.ENABLE: "enable",
}


def describe_update(payload: bytes) -> list[str]:
    """Describe an update for display: ["langs: add 'py'", "logins: increment 1"]."""
    with suppress(msgspec.ValidationError):
        edit = edits.decode(payload)
        if isinstance(edit, edits.Increment):
            return [f"increment {edit.delta}"]
        return [f"{name}: save" for name in edit.record.fields]
    lines = []
    for path, verb, *rest in msgspec.msgpack.decode(payload)[1]:
        field = ".".join(name for _, name in path)
        what = rest[0] if rest else b""
        shown = repr(PLAIN.decode("", what) if type(what) is bytes else what) if what else ""
        lines.append(f"{field + ': ' if field else ''}{_VERBS[verb]} {shown}".rstrip())
    return lines


# --- flows ----------------------------------------------------------------------------------------


def update(
    calls: CallContext, key: Key, kind: int, changes: list[Change], ttl: Seconds | None = None
) -> Flow[None]:
    """Send changes to a node, which applies them atomically."""
    if not changes:
        return
    full, until, context = calls.full_key(key), calls.deadline_ms(), b""
    contexts = calls.context_cache()
    if any(verb == cv.REMOVE for _, verb, *_ in changes):
        op = yield from _read(calls, full, until)
        read = calls.read_before_write(op)
        stored, context = _payload(key, read, kind), read.context
        removes = _Removes(packed.decode(stored), len(changes))
        changes = [named for change in changes for named in removes.named(change)]
        if not any(change[1] != cv.REMOVE or change[3] for change in changes):
            return  # none of the elements to remove is present
    payload = msgspec.msgpack.encode([kind, changes])
    params = calls.put_params(WriteArgs(ttl=ttl), payload, calls.availability)
    op = calls.put_op(full, until, params, context, Action.UPDATE)
    # A node that is still applying a large batch looks unresponsive. Sending the batch to the
    # other replicas would keep all of them busy at once.
    outlasts_try = len(changes) // CHANGES_PER_MS > calls.options.timeout_ms // calls.options.tries
    op.at_most_once = outlasts_try or not cv.repeatable(changes)
    yield op
    contexts.updated(full, response_of(op).context)


def value(calls: CallContext, key: Key, kind: int) -> Flow[Any]:
    """Read a CRDT. A missing key has the type's initial value."""
    return _query(calls, key, kind, lambda payload: _shown(key, kind, payload))


def contains(calls: CallContext, key: Key, element: Hashable) -> Flow[bool]:
    """Read a set and look for an element, if possible without decoding the others."""

    def search(payload: bytes) -> bool:
        if type(element) in (str, bytes, int):
            with suppress(CodecError, *cv.UNREADABLE):
                elements = packed.Branch(cv.SET, packed.decode(payload).store)
                is_found = bool(elements.get(_element(element)))
                if is_found or _has_one_encoding(elements, element):
                    return is_found
        return element in _shown(key, cv.SET, payload)

    return _query(calls, key, cv.SET, search)


def field_value(calls: CallContext, key: Key, name: str) -> Flow[Any]:
    """Read a map and return one field, or None, without decoding the others."""
    _check_field_name(name)

    def search(payload: bytes) -> Any:
        state = packed.decode(payload)
        fields = packed.Branch(cv.MAP, state.store)
        for kind in sorted(cv.NAMES, reverse=True):  # of concurrent types, `value` shows the last
            if stored := fields.get((kind, name)):
                alone = packed.encode(state._replace(store=[kind, name, stored]))
                return _shown(key, cv.MAP, alone)[name]
        return None

    return _query(calls, key, cv.MAP, search)


def _has_one_encoding(elements: packed.Branch, element: Hashable) -> bool:
    """Whether no element of another type can equal this one, as 1.0 and True equal 1."""
    if type(element) is int:
        return not any(elements.has_between(*span) for span in _OTHER_NUMBERS)
    return type(element) in (str, bytes)


def _query[R](calls: CallContext, key: Key, kind: int, evaluate: Callable[[bytes], R]) -> Flow[R]:
    full = calls.full_key(key)
    contexts, began = calls.context_cache(), logical_time()
    op = yield from _read(calls, full, calls.deadline_ms())
    read: m.GetOk = response_of(op)
    result = evaluate(_payload(key, read, kind))
    calls.classify_read(op)
    contexts.read(full, began, read.context)
    return result


def _shown(key: Key, kind: int, payload: bytes) -> Any:
    if kind == cv.SET and (elements := decode_set(payload)) is not None:
        return elements
    state = cv.decode(payload)
    try:
        return cv.value(state, lambda encoded: PLAIN.decode(key, encoded))
    except TypeError:  # written by a client in another language
        raise CodecError(
            f"the set under {key!r} has an element that is not hashable in Python",
            key=key,
            codec=PLAIN.name,
        ) from None


def _read(calls: CallContext, full: bytes, until: int) -> Flow[Op]:
    op = calls.get_op(full, until, flags=calls.availability)
    yield op
    return (yield from calls.fresh(full, op))


def _payload(key: Key, response: m.GetOk, kind: int) -> bytes:
    """The stored payload of a key that must have this type."""
    payload = packed.encode(packed.empty(kind))
    for _, payload, *_ in response.values:
        stored_kind = cv.kind_of(payload) if payload[:1] == cv.CRDT_TAG else 0
        if stored_kind != kind:
            what = f"a {cv.NAMES[stored_kind]}" if stored_kind else "a plain value"
            raise WrongType(f"{key!r} holds {what}, and not a {cv.NAMES[kind]}", op="get", key=key)
    return payload


class _Removes:
    """Completes removes with the dots of the additions that the client has read."""

    def __init__(self, state: packed.PackedState, count: int) -> None:
        self._tree = packed.PathEditor(state, count)
        self._indexes: dict[packed.Branch, dict[Hashable, list[bytes]]] = {}
        self._is_unique: dict[tuple[packed.Branch, type], bool] = {}  # of `_has_one_encoding`

    def named(self, change: Change) -> list[Change]:
        path, verb, *rest = change
        if verb != cv.REMOVE:
            return [change]
        parent, field = self._tree.find(path)
        if field[0] != cv.SET:
            return [[path, verb, b"", self._dots(parent.get(field))]]
        elements = parent.open(field)
        encodings = self._encodings(elements, *rest)
        return [[path, verb, encoded, self._dots(elements.get(encoded))] for encoded in encodings]

    def _encodings(self, elements: packed.Branch, element: Hashable) -> list[bytes]:
        """The stored elements that equal `element` in Python, where 1 == 1.0 == True.

        Its own encoding is always included, because the same block may have added it.
        """
        own, case = _element(element), (elements, type(element))
        if case not in self._is_unique:  # finding out may read the whole set
            self._is_unique[case] = _has_one_encoding(elements, element)
        if self._is_unique[case]:
            return [own]
        if elements not in self._indexes:
            index = self._indexes[elements] = {}
            for encoded in elements.stored_keys():
                try:
                    index.setdefault(PLAIN.decode("", encoded), []).append(encoded)
                except TypeError:
                    continue  # unhashable, so written by another program and not equal
        return sorted({own, *self._indexes[elements].get(PLAIN.decode("", own), ())})

    def _dots(self, leaf: packed.Stored) -> list[Any]:
        return [part for dot in self._tree.leaves.expand(cv.FLAG, leaf) for part in dot]


def check_codec(calls: CallContext) -> None:
    """Reject buckets with a custom codec, which CRDTs would bypass even if it encrypts."""
    if isinstance(calls.coder, Coder) and calls.coder.is_custom:
        raise ConfigurationError(
            f"CRDTs are written with codec 'auto', but bucket {calls.bucket!r} uses "
            f"{calls.coder.name!r}: use another bucket"
        )
