"""Merge functions, which resolve concurrent values (siblings) into one value.

Any function `merge(siblings: list) -> value` works. Siblings are ordered newest first, by their
coordinators' timestamps; a value that is being put counts as the newest, and `touch` does not
make a value newer.

The function is called only when a key has siblings. A put replaces a single value without calling
it, so `merge=max` alone does not keep the highest value: apply the rule in `modify` too.

The function should be commutative, associative and idempotent. Otherwise, clients that merge the
same siblings concurrently or in a different order get different results.
`dynamo.testing.check_merge` searches for counterexamples. Some functions here depend on the order
by design: `newest`, and `union` and `intersection` for list order and conflicting dict values.

With `always_available`, `modify` may start from its default or from a stale value, and the result
becomes a sibling of the real record. A function that keeps only one sibling can then erase the
record. Give such a function the attribute `discards_siblings = True`, so that `modify` requires a
quorum. That already applies to `newest`, `greatest`, `longest`, `intersection`, `max` and `min`,
also inside `by_field`, but not when your own function calls them. Omit the attribute if `modify`
only chooses between the stored value and a new one, by the same rule as the merge function.

With such a function, a `modify` that keeps losing the race raises `Overtaken`. With another one, it
stores a sibling instead, but only if the function would have kept both changes in the last race.
"""

from __future__ import annotations

import builtins
import dataclasses
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

import msgspec

from dynamo.client.unknown_fields import UnknownFields

Merge = Callable[[list[Any]], Any]
_DICTS = (dict, getattr(builtins, "frozendict", dict))  # new in Python 3.15


class Undecided(Exception):
    """Raise this in a merge function that cannot decide. The caller gets a ConflictError."""


def raise_(siblings: Sequence[Any]) -> NoReturn:
    """Do not merge: raise `ConflictError`. This is the default for reads."""
    raise Undecided


__all__ = [
    "Undecided",
    "by_field",
    "greatest",
    "intersection",
    "longest",
    "newest",
    "raise_",
    "union",
]


class _Newest:
    """Last write wins, by the nodes' timestamps. The other concurrent values are discarded.

    With this function, `modify` needs a quorum even with `always_available`.
    """

    discards_siblings = True

    def __call__[T](self, siblings: Sequence[T]) -> T:
        return siblings[0]

    def __repr__(self) -> str:
        return "dynamo.merge.newest"


newest = _Newest()


class _Made(partial[Any]):
    """A composed merge function. It can be pickled if its parts can."""

    __name__ = "merge"


def union(siblings: Sequence[Any]) -> Any:
    """Combine the elements of all lists, sets or dicts. An element removed on one side returns.

    Lists are combined oldest first, skipping elements that an older list has; do not rely on the
    order. If a dict key has several values, the newest wins.
    """
    kind = _kind(siblings, "union")
    oldest_first = list(reversed(siblings))
    if kind is set:
        return set().union(*siblings)
    if kind is dict:
        return {key: item for value in oldest_first for key, item in value.items()}
    merged: list[Any] = []
    for value in oldest_first:
        merged += [item for item in value if item not in merged]
    return merged


def intersection(siblings: Sequence[Any]) -> Any:
    """Keep the elements common to all lists, sets or dicts. Removals win; additions may be lost.

    List order and dict values come from the newest sibling. With this function, `modify` needs a
    quorum even with `always_available`.
    """
    kind = _kind(siblings, "intersection")
    first, *others = siblings
    if kind is dict:
        return {key: item for key, item in first.items() if all(key in other for other in others)}
    shared = [item for item in first if all(item in other for other in others)]
    return set(shared) if kind is set else shared


def greatest(by: Callable[[Any], Any]) -> Merge:
    """Keep the value with the greatest `by(value)`: `greatest(lambda user: user["changed"])`.

    All clients break ties in the same way. The other values are discarded, so `modify` needs a
    quorum even with `always_available`.
    """
    return _Made(_greatest, by)


def _greatest(by: Callable[[Any], Any], siblings: list[Any]) -> Any:
    return max(siblings, key=lambda value: (by(value), _text(value)))


def longest(siblings: Sequence[Any]) -> Any:
    """Keep the longest value, like `greatest(len)`."""
    return greatest(len)(list(siblings))


def by_field(fields: Mapping[str, Merge], others: Merge = raise_) -> Merge:
    """Dicts, dataclasses or Structs, merged field by field: `by_field({"tags": union})`.

    `others` merges the fields that are not named: by default they must agree, or the caller gets a
    ConflictError. A field that only some of the values have is merged among those. If any of the
    functions discards values, `modify` needs a quorum even with `always_available`.
    """
    return _Made(_by_field, fields, others)


def _by_field(fields: Mapping[str, Merge], others: Merge, siblings: list[Any]) -> Any:
    held: dict[str, list[Any]] = {}
    for value in siblings:
        for name, item in fields_of(value).items():
            held.setdefault(name, []).append(item)
    merged = {
        name: items[0]
        # The client combines unknown fields afterwards.
        if all(item == items[0] for item in items) or type(items[0]) is UnknownFields
        else fields.get(name, others)(items)
        for name, items in held.items()
    }
    return with_fields(siblings[0], merged)


def discards_siblings(merge: Merge | None) -> bool:
    """Whether a merge function is known to drop one sibling's data in favour of another's."""
    if getattr(merge, "discards_siblings", False):
        return True
    if isinstance(merge, partial):
        if merge.func is _by_field:
            fields, others = merge.args
            return any(map(discards_siblings, (*fields.values(), others)))
        return discards_siblings(merge.func)
    return merge in (_greatest, longest, intersection, max, min)


def _kind(siblings: Sequence[Any], name: str) -> type:
    """Return the siblings' common type: set, dict, or list (which includes tuples)."""
    kinds = {type(value) for value in siblings}
    if kinds <= set(_DICTS):
        return dict
    for kind, alike in ((set, {set, frozenset}), (list, {list, tuple})):
        if kinds <= alike:
            return kind
    names = ", ".join(sorted(kind.__name__ for kind in kinds))
    raise TypeError(f"merge.{name} needs all lists, all sets or all dicts; got {names}")


def fields_of(value: Any) -> dict[str, Any]:
    """Return the fields of a dict, dataclass or Struct by name."""
    if isinstance(value, _DICTS):
        return dict(value)
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    raise TypeError(f"merge.by_field takes dicts, dataclasses or Structs, not {value!r:.60}")


def with_fields(value: Any, fields: dict[str, Any]) -> Any:
    """Return a value of the same type with the given fields."""
    if isinstance(value, _DICTS):
        return fields
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.replace(value, **fields)
    return dataclasses.replace(value, **fields)


def _text(value: Any) -> str:
    """Like `repr`, but sorts sets and dicts, so equal values match in every process."""
    if isinstance(value, set | frozenset):
        return f"{{{', '.join(sorted(map(_text, value)))}}}"
    if isinstance(value, _DICTS):
        pairs = sorted(f"{_text(key)}: {_text(item)}" for key, item in value.items())
        return f"{{{', '.join(pairs)}}}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_text, value))}]"
    return repr(value)
