"""Errors that name the right call when a CRDT handle is used like the value that it refers to."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, NoReturn

from dynamo.client.errors import NoSuchCall, WrongType

COUNTER = "Change it with increment(by) or decrement(by), or reset it with the bucket's delete(key)"
SET = (
    "Change it with add(*elements) or discard(*elements), which ignores missing elements, or empty "
    "it with the bucket's delete(key)"
)
REGISTER = "Change it with set(value)"
FLAG = "Change it with enable() or disable()"
MAP = (
    "Update its fields in a block, `with kv.map(key) as fields: "
    "fields.counter('visits').increment()`"
)
FIELDS = "Select a field with counter(name), set(name), register(name), flag(name) or map(name)"


def refuse(operation: str) -> Any:
    """Return a special method that raises WrongType."""

    def method(handle: UsageHints, *_: object) -> NoReturn:
        text = f"the handle of a {handle._NOUN} does not support {operation}"
        raise WrongType(text, hint=handle._usage())

    return method


class UsageHints:
    """A mixin that explains unknown attributes, and refuses tests that would ignore the value."""

    __slots__ = ()

    _NOUN: ClassVar[str]
    _HOW_TO_CHANGE: ClassVar[str]

    def _how_to_read(self) -> str:
        return "A map's block only writes: read it with the map's .value or .field(name)"

    def _usage(self) -> str:
        return f"{self._HOW_TO_CHANGE}. {self._how_to_read()}"

    if not TYPE_CHECKING:  # type checkers should still report unknown attributes
        __bool__ = refuse("truth testing")
        __eq__ = __ne__ = __lt__ = __le__ = __gt__ = __ge__ = refuse("comparison")
        __hash__ = refuse("hashing")  # otherwise `handle in {"a", "b"}` would always be false

        def __getattr__(self, name: str) -> Any:
            raise NoSuchCall(f"a {self._NOUN} has no {name!r}. {self._usage()}")


class NotACollection(UsageHints):
    """A mixin for sets and maps."""

    __slots__ = ()

    if not TYPE_CHECKING:
        __len__ = refuse("len()")
        __iter__ = __aiter__ = refuse("iteration")
        __contains__ = refuse("`in`")
        __getitem__ = __setitem__ = __delitem__ = refuse("[]")
        __or__ = __and__ = __sub__ = refuse("set operators")


class NotANumber(UsageHints):
    """A mixin for counters."""

    __slots__ = ()

    if not TYPE_CHECKING:
        __int__ = refuse("int()")
        __add__ = __sub__ = refuse("arithmetic")
