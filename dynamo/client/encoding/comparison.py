"""Finds the field in which a value differs from what a typed bucket would read back.

`==` is not enough: it names no field, NaN does not equal itself, a class may compare by identity,
and a `time` in a named zone equals the same time without a zone.

Some changes of class lose nothing, and are no difference: a dict is read as the declared class, and
a list as the declared tuple or set.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Set
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from itertools import chain, repeat
from typing import Any, NamedTuple
from uuid import UUID

from dynamo.client.encoding.layouts import Layout, layout_of
from dynamo.client.unknown_fields import UnknownFields

SCALARS = frozenset(
    (str, int, float, bool, bytes, type(None), date, datetime, timedelta, Decimal, UUID)
)
SEQUENCES = (list, tuple, deque)
ABSENT: Any = object()

Path = tuple[Any, ...]
Parts = Iterable[tuple[Any, Any, Any]]  # a name or position, and the two values that have it


class Difference(NamedTuple):
    """A part of a value that would not be read back as it was given."""

    path: Path
    given: Any
    read: Any

    def __str__(self) -> str:
        """Describe the difference without the values, which may be secret."""
        given, read = type(self.given).__name__, type(self.read).__name__
        if self.read is ABSENT:
            return f"{shown_path(self.path)} would be lost"
        if given == read or self.given is ABSENT:
            return f"{shown_path(self.path)} would be read back changed"
        return f"{shown_path(self.path)} would be read back as {read}, not {given}"


def shown_path(path: Path) -> str:
    """Return the name of a nested field for an error message."""
    return f"the field `{'.'.join(map(str, path))}`" if path else "the value"


def difference(given: Any, read: Any, tuples_as_lists: bool = False) -> Difference | None:
    """Return the first difference between two values, or None if there is none.

    Pass `tuples_as_lists` if the codec keeps tuples, so that only a declared list changes one.
    """
    if given is read or type(read) is UnknownFields:
        return None
    parts = _parts(given, read, tuples_as_lists)
    if parts is None:
        return None if _are_equal(given, read) else Difference((), given, read)
    for name, mine, theirs in parts:
        if type(mine) is type(theirs) and type(mine) in SCALARS and mine == theirs:
            continue
        if found := difference(mine, theirs, tuples_as_lists):
            return found._replace(path=(name, *found.path))
    return None


def _parts(given: Any, read: Any, tuples_as_lists: bool) -> Parts | None:
    """Pair the fields or items of two values. Return None if they can be compared only whole."""
    if isinstance(given, SEQUENCES):
        if not isinstance(read, SEQUENCES):
            return _members(given, read) if type(given) is list and isinstance(read, Set) else None
        if isinstance(given, tuple) and not (isinstance(read, tuple) or tuples_as_lists):
            return None
        if _are_all_equal(list(given), list(read)):
            return ()
        return zip(range(len(given)), given, read, strict=True) if len(given) == len(read) else None
    if layout := layout_of(type(given)):
        return _fields(given, read, layout)
    if isinstance(given, Mapping):
        if isinstance(read, Mapping):
            return _items(given, read)
        if layout := layout_of(type(read)):
            stored = {key: name for name, keys in layout.names.items() for key in keys}
            items = {key: getattr(read, stored[key], ABSENT) for key in given if key in stored}
            tags = {key: given[key] for key in layout.declared if key in given}
            return _items(given, tags | items)
    return _members(given, read) if isinstance(given, Set) and isinstance(read, Set) else None


def _are_all_equal(given: list[Any], read: list[Any]) -> bool:
    """Compare many values a field at a time, which is much faster. False is not conclusive."""
    kinds = set(map(type, given))
    if kinds <= SCALARS and SCALARS.issuperset(map(type, read)):
        return given == read
    if len(kinds) != 1 or len(given) != len(read) or kinds != set(map(type, read)):
        return False
    kind = kinds.pop()
    if kind in (list, tuple, dict):
        views: list[Any] = [iter, dict.values] if kind is dict else [iter]
        return list(map(len, given)) == list(map(len, read)) and all(
            _are_all_equal([*chain(*map(view, given))], [*chain(*map(view, read))])
            for view in views
        )
    if layout := layout_of(kind):
        names = (*layout.compared, "model_extra") if layout.is_model else layout.compared
        return all(_are_all_equal(_column(given, name), _column(read, name)) for name in names)
    return issubclass(kind, Enum) and given == read


def _column(values: list[Any], name: str) -> list[Any]:
    return list(map(getattr, values, repeat(name), repeat(ABSENT)))


def _fields(given: Any, read: Any, layout: Layout) -> Parts | None:
    names = layout.compared
    mine = map(getattr, repeat(given), names, repeat(ABSENT))
    parts = zip(names, mine, map(getattr, repeat(read), names, repeat(ABSENT)), strict=True)
    if type(read) is not type(given) and given != read:  # a generic model has several classes
        lost = [part for part in parts if part[2] is ABSENT]  # the fields of a subclass
        return lost if lost and isinstance(given, type(read)) else None
    if layout.is_model and (extra := given.model_extra):
        kept = read.model_extra or {}
        return [*parts, *((name, item, kept.get(name, ABSENT)) for name, item in extra.items())]
    return parts


def _items(given: Mapping[Any, Any], read: Mapping[Any, Any]) -> Parts:
    parts = [(key, item, read.get(key, ABSENT)) for key, item in given.items()]
    if len(read) > len(given):
        parts += [(key, ABSENT, item) for key, item in read.items() if key not in given]
    if not SCALARS.issuperset(map(type, given)):
        parts.append(("keys()", set(given), set(read)))
    return parts


def _members(given: Any, read: Set[Any]) -> Parts | None:
    if len(given) != len(read):
        return None
    if given == read and SCALARS.issuperset(map(type, given)):
        return ()
    if given == read:
        twins = {member: member for member in read}
        return (("*", member, twins[member]) for member in given)
    return zip(repeat("*"), sorted(given, key=repr), sorted(read, key=repr), strict=False)


def _are_equal(given: Any, read: Any) -> bool:
    if isinstance(given, datetime | time) and isinstance(read, datetime | time):
        # `==` is false for two zones during the hour that the end of summer time repeats.
        return _clock(given) == _clock(read) or (given.utcoffset() is not None and given == read)
    try:
        if given == read or (given != given and read != read):
            return True
    except TypeError, ValueError, ArithmeticError:  # such as arrays, with a custom codec
        return type(given) is type(read)
    kind: Any = type(given)
    has_only_identity = kind.__eq__ is object.__eq__ and not isinstance(given, Enum | type)
    return has_only_identity and type(read) is kind


def _clock(value: datetime | time) -> tuple[Any, ...]:
    return value.replace(tzinfo=None), value.utcoffset(), value.tzinfo is None
