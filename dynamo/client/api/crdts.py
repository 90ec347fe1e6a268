"""CRDT handles for the blocking and asyncio clients, as in `kv.counter("hits").increment()`.

A handle holds a key and a type, and caches nothing: each update is a write and each `value` is a
read, using the bucket's options. The classes are generic in V, the type of `value`, and R, the
result of an update. With the asyncio client, both are awaitable.
"""

from __future__ import annotations

from collections.abc import Coroutine, Generator, Hashable
from threading import get_ident
from types import CoroutineType
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn

from dynamo.client.calls import crdt_hints as hints
from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.calls.changes import (
    Block,
    Change,
    CounterChanges,
    CrdtChanges,
    FlagChanges,
    MapChanges,
    RegisterChanges,
    SetChanges,
    check_codec,
    contains,
    field_value,
    update,
    value,
)
from dynamo.client.calls.view import Key, View
from dynamo.client.causality.threads import current_greenlet
from dynamo.client.errors import WrongType
from dynamo.client.options import Seconds
from dynamo.core.values import crdt as cv

type Awaited[T] = Coroutine[Any, Any, T]


class _PendingValue(Coroutine[Any, Any, Any]):
    """The `value` of an asyncio handle. A plain coroutine would be true if it is not awaited."""

    __slots__ = ("_read",)

    def __init__(self, read: Awaited[Any]) -> None:
        self._read = read

    def __await__(self) -> Generator[Any, None, Any]:
        return self._read.__await__()

    def send(self, value: Any) -> Any:
        return self._read.send(value)

    def throw(self, *error: Any) -> Any:
        return self._read.throw(*error)

    def close(self) -> None:
        self._read.close()

    def _refuse(self, *_: object) -> NoReturn:
        raise WrongType("the value has not been read yet", hint="Use `await handle.value`")

    __bool__ = __eq__ = __ne__ = _refuse
    __hash__ = object.__hash__  # `asyncio.gather` puts its arguments into a dict


class _Wire:
    """Sends a handle's requests. With asyncio, `put` and `get` return awaitables.

    Pickled handles contain the name of this class, its slots and `_Handle._wire`.
    """

    __slots__ = ("_key", "_kind", "_ttl", "_view")

    def __init__(self, view: View[Any], key: Key, kind: int, ttl: Seconds | None) -> None:
        calls = view._calls
        check_codec(calls)
        calls.full_key(key)  # reject an invalid key or ttl when the handle is created
        calls.put_params(WriteArgs(ttl=ttl))
        self._view = view  # unlike its call context, a view can be pickled
        self._ttl = ttl
        self._key = key
        self._kind = kind

    def put(self, changes: list[Change]) -> Any:
        flow = update(self._view._calls, self._key, self._kind, changes, self._ttl)
        return self._view._run(flow)

    def get(self) -> Any:
        return self._read(value(self._view._calls, self._key, self._kind))

    def field(self, name: str) -> Any:
        return self._read(field_value(self._view._calls, self._key, name))

    def _read(self, flow: Flow[Any]) -> Any:
        result = self._view._run(flow)
        return _PendingValue(result) if isinstance(result, CoroutineType) else result

    def contains(self, element: Hashable) -> bool:
        is_member: bool = self._view._run(contains(self._view._calls, self._key, element))
        return is_member

    def __repr__(self) -> str:
        name = f"{cv.NAMES[self._kind]} {self._key!r} of bucket {self._view.name!r}"
        return f"<{name}; read it with .value>"


class _Handle[V, R](CrdtChanges[R]):
    """The base class of all CRDT handles."""

    __slots__ = ("_wire",)

    KIND: ClassVar[int]

    def __init__(self, view: View[Any], key: Key, ttl: Seconds | None = None) -> None:
        self._wire = _Wire(view, key, self.KIND, ttl)
        super().__init__([], self._wire.put)

    def __repr__(self) -> str:
        return repr(self._wire)

    def _how_to_read(self) -> str:
        return "Read it with handle.value, or `await handle.value` with asyncio"

    def _value(self) -> V:
        current: V = self._wire.get()
        return current


# --- each type, for both clients ------------------------------------------------------------------


class _Counter[V, R](_Handle[V, R], CounterChanges[R]):
    __slots__ = ()

    KIND = cv.COUNTER

    @property
    def value(self) -> V:
        """The sum of all increments, or 0 if the key has no value."""
        return self._value()


class _Set[V, R](_Handle[V, R], SetChanges[R]):
    __slots__ = ()

    KIND = cv.SET

    @property
    def value(self) -> V:
        """The current elements, as a Python set."""
        return self._value()


class _Register[V, R](_Handle[V, R], RegisterChanges[R]):
    __slots__ = ()

    KIND = cv.REGISTER

    @property
    def value(self) -> V:
        """The last value written, or None if there is none."""
        return self._value()


class _Flag[V, R](_Handle[V, R], FlagChanges[R]):
    __slots__ = ()

    KIND = cv.FLAG

    @property
    def value(self) -> V:
        """Whether the flag is enabled."""
        return self._value()


class _Map[V, R](_Handle[V, R], hints.NotACollection):
    __slots__ = ("_blocks",)

    KIND = cv.MAP
    _NOUN, _HOW_TO_CHANGE = "map", hints.MAP

    def __init__(self, view: View[Any], key: Key, ttl: Seconds | None = None) -> None:
        super().__init__(view, key, ttl)
        # By thread or task. With one block per handle, two threads that share it would write one
        # thread's changes twice and lose the other's.
        self._blocks: dict[object, list[Block]] = {}

    @staticmethod
    def _who() -> object:
        """Identify the calling thread, greenlet or task."""
        return current_greenlet() or get_ident()

    @property
    def value(self) -> V:
        """The map's non-empty fields, as a dict by name."""
        return self._value()

    def _begin(self) -> MapChanges:
        block = Block()
        self._blocks.setdefault(self._who(), []).append(block)
        return block.fields

    def _end(self, error: type[BaseException] | None) -> R:
        who = self._who()
        block = self._blocks[who].pop()
        if not self._blocks[who]:
            del self._blocks[who]
        block.over = True
        return self._put(block.changes if error is None else [])


# --- blocking -------------------------------------------------------------------------------------


class Counter(_Counter[int, None]):
    """A counter CRDT: concurrent increments are all counted."""

    __slots__ = ()


class Set(_Set[set[Any], None]):
    """A set CRDT: an add wins over a concurrent removal."""

    __slots__ = ()

    def __contains__(self, element: Hashable) -> bool:
        return self._wire.contains(element)


class Register(_Register[Any, None]):
    """A register CRDT: a single value, where the last write wins."""

    __slots__ = ()


class Flag(_Flag[bool, None]):
    """A boolean flag CRDT. Testing it, as in `if kv.flag("beta"):`, reads its `value`."""

    __slots__ = ()

    def __bool__(self) -> bool:
        return self.value


class Map(_Map[dict[str, Any], None]):
    """A map CRDT. Field updates in a `with` block are sent as one write when the block ends.

    Nothing is written if the block raises.
    """

    __slots__ = ()

    def field(self, name: str) -> Any:
        """Return one field's value, or None. For a large map, this is far faster than `value`."""
        return self._wire.field(name)

    def __enter__(self) -> MapChanges:
        return self._begin()

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        self._end(error)


# --- asyncio --------------------------------------------------------------------------------------


class AsyncCounter(_Counter[Awaited[int], Awaited[None]]):
    """A counter CRDT for asyncio. Await its updates and its `value`."""

    __slots__ = ()


class AsyncSet(_Set[Awaited[set[Any]], Awaited[None]]):
    """A set CRDT for asyncio. Await its updates and its `value`."""

    __slots__ = ()

    if not TYPE_CHECKING:

        def __contains__(self, element: Hashable) -> bool:
            raise WrongType("`in` cannot be awaited", hint="Use `element in await handle.value`")


class AsyncRegister(_Register[Awaited[Any], Awaited[None]]):
    """A last-write-wins register for asyncio. Await its updates and its `value`."""

    __slots__ = ()


class AsyncFlag(_Flag[Awaited[bool], Awaited[None]]):
    """A boolean flag CRDT for asyncio. Await its updates and its `value`."""

    __slots__ = ()


class AsyncMap(_Map[Awaited[dict[str, Any]], Awaited[None]]):
    """A map CRDT for asyncio. Field updates in an `async with` block are sent as one write.

    Nothing is written if the block raises.
    """

    __slots__ = ()

    @staticmethod
    def _who() -> object:
        from asyncio import current_task  # blocking programs do not import asyncio

        return current_task()

    def field(self, name: str) -> Awaited[Any]:
        """Return one field's value, or None. For a large map, this is far faster than `value`."""
        pending: Awaited[Any] = self._wire.field(name)
        return pending

    async def __aenter__(self) -> MapChanges:
        return self._begin()

    async def __aexit__(self, error: type[BaseException] | None, *_: object) -> None:
        await self._end(error)
