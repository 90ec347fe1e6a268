"""Handles of convergent values, for both clients: `kv.counter("hits").increment()`.

A handle is a key and a type. It keeps nothing: each change is a write, each `value` a read, with
the options of the bucket that made it. Each type is written once, for V, what its `value` is, and
R, what a change returns. With the asyncio client both are to be awaited.
"""

from __future__ import annotations

from collections.abc import Coroutine, Hashable
from threading import get_ident
from typing import TYPE_CHECKING, Any, ClassVar, Generic, TypeVar

from dynamo.client.calls.changes import (
    Block,
    Change,
    Changes,
    CounterChanges,
    FlagChanges,
    MapChanges,
    RegisterChanges,
    SetChanges,
    check_codec,
    update,
    value,
)
from dynamo.client.calls.operations import Operations
from dynamo.client.calls.view import Key
from dynamo.client.options import Seconds
from dynamo.core.values import convergent as cv

T = TypeVar("T")
V = TypeVar("V")
R = TypeVar("R")
Soon = Coroutine[Any, Any, T]


class _Wire:
    """From a handle to its key. What `put` and `get` return is to be awaited in asyncio."""

    __slots__ = ("_key", "_kind", "_ttl", "_view")

    def __init__(self, view: Operations[Any], key: Key, kind: int, ttl: Seconds | None) -> None:
        check_codec(view)
        view._full(key)  # a bad key is refused where it is written, and so is a bad time
        view._put_tail(None, None, None, None, ttl)
        self._view = view
        self._ttl = ttl
        self._key = key
        self._kind = kind

    def put(self, changes: list[Change]) -> Any:
        return self._view._core.run(update(self._view, self._key, self._kind, changes, self._ttl))

    def get(self) -> Any:
        return self._view._core.run(value(self._view, self._key, self._kind))

    def __repr__(self) -> str:
        return f"<{cv.NAMES[self._kind]} {self._key!r} of bucket {self._view.name!r}>"


class _Handle(Changes[R], Generic[V, R]):
    """What all types share."""

    __slots__ = ("_wire",)

    KIND: ClassVar[int]

    def __init__(self, view: Operations[Any], key: Key, ttl: Seconds | None = None) -> None:
        self._wire = _Wire(view, key, self.KIND, ttl)
        super().__init__([], self._wire.put)

    def __repr__(self) -> str:
        return repr(self._wire)

    def _value(self) -> V:
        found: V = self._wire.get()
        return found


# --- each type, for both clients ------------------------------------------------------------------


class _Counter(_Handle[V, R], CounterChanges[R]):
    __slots__ = ()

    KIND = cv.COUNTER

    @property
    def value(self) -> V:
        """The sum of all increments; 0 where there was none."""
        return self._value()


class _Set(_Handle[V, R], SetChanges[R]):
    __slots__ = ()

    KIND = cv.SET

    @property
    def value(self) -> V:
        """The elements."""
        return self._value()


class _Register(_Handle[V, R], RegisterChanges[R]):
    __slots__ = ()

    KIND = cv.REGISTER

    @property
    def value(self) -> V:
        """The value written last; None where there was none."""
        return self._value()


class _Flag(_Handle[V, R], FlagChanges[R]):
    __slots__ = ()

    KIND = cv.FLAG

    @property
    def value(self) -> V:
        """Whether it is on."""
        return self._value()


class _Map(_Handle[V, R]):
    __slots__ = ("_blocks",)

    KIND = cv.MAP

    def __init__(self, view: Operations[Any], key: Key, ttl: Seconds | None = None) -> None:
        super().__init__(view, key, ttl)
        # By thread, or by task: with one block per handle, two threads that share it would write
        # the changes of the one twice, and those of the other never.
        self._blocks: dict[object, list[Block]] = {}

    @staticmethod
    def _who() -> object:
        """Whose blocks are meant."""
        return get_ident()

    @property
    def value(self) -> V:
        """Every field that holds something, by its name."""
        return self._value()

    if not TYPE_CHECKING:  # which says so itself, and earlier

        def __getattr__(self, name: str) -> Any:
            raise AttributeError(
                f"a map has no {name!r}. Its fields change in a block, `with kv.map(key) as fields:"
                " fields.counter('visits').increment()`, and `.value` has them all"
            )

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
    """A counter under a key."""

    __slots__ = ()


class Set(_Set[set[Any], None]):
    """A set under a key."""

    __slots__ = ()

    def __contains__(self, element: Hashable) -> bool:
        return element in self.value


class Register(_Register[Any, None]):
    """A register under a key."""

    __slots__ = ()


class Flag(_Flag[bool, None]):
    """A flag under a key."""

    __slots__ = ()


class Map(_Map[dict[str, Any], None]):
    """A map under a key. What its block does to the fields is one write, at its end.

    A block that ends in an exception writes nothing.
    """

    __slots__ = ()

    def __enter__(self) -> MapChanges:
        return self._begin()

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        self._end(error)


# --- asyncio --------------------------------------------------------------------------------------


class AsyncCounter(_Counter[Soon[int], Soon[None]]):
    """A counter under a key, for asyncio."""

    __slots__ = ()


class AsyncSet(_Set[Soon[set[Any]], Soon[None]]):
    """A set under a key, for asyncio."""

    __slots__ = ()


class AsyncRegister(_Register[Soon[Any], Soon[None]]):
    """A register under a key, for asyncio."""

    __slots__ = ()


class AsyncFlag(_Flag[Soon[bool], Soon[None]]):
    """A flag under a key, for asyncio."""

    __slots__ = ()


class AsyncMap(_Map[Soon[dict[str, Any]], Soon[None]]):
    """A map under a key, for asyncio. What its block does to the fields is one write, at its end.

    A block that ends in an exception writes nothing.
    """

    __slots__ = ()

    @staticmethod
    def _who() -> object:
        from asyncio import current_task  # who has no loop does not load it

        return current_task()

    async def __aenter__(self) -> MapChanges:
        return self._begin()

    async def __aexit__(self, error: type[BaseException] | None, *_: object) -> None:
        await self._end(error)
