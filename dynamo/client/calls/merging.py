"""Calls a merge function without losing the fields that only a newer version of a class has."""

from __future__ import annotations

from collections.abc import Coroutine
from copy import deepcopy
from typing import Any

from dynamo.client.errors import WrongType
from dynamo.client.merge import Merge, Undecided
from dynamo.client.unknown_fields import held_by, inherit

AWAIT_OUTSIDE = (
    "Define it with `def`, also for an asyncio client. Or leave out merge=, catch ConflictError, "
    "await your function with .siblings, and call .resolve(value)"
)


def call_merge(merge: Merge, siblings: list[Any]) -> Any:
    """Call a merge function, and give its result the `UnknownFields` of all siblings.

    A function that returns a sibling unchanged has chosen that whole value. Otherwise, raises
    Undecided if the siblings disagree on an unknown field, which only a newer function can merge.
    """
    unknown = [pair for held in map(held_by, siblings) if held for pair in held[1].items()]
    if not unknown:
        return _merged(merge, siblings)
    copies = deepcopy(siblings)  # the function may change its arguments
    merged = _merged(merge, copies)
    for copy, sibling in zip(copies, siblings, strict=True):
        if merged is copy and _are_equal(merged, sibling):
            return merged
    by_name = dict(unknown)
    if not all(_are_equal(item, by_name[name]) for name, item in unknown):
        raise Undecided
    for sibling in siblings:
        merged = inherit(merged, sibling)
    return merged


def _merged(merge: Merge, siblings: list[Any]) -> Any:
    merged = merge(list(siblings))
    refuse_coroutine(merged, "a merge function", AWAIT_OUTSIDE)
    return merged


def refuse_coroutine(result: Any, function: str, hint: str) -> None:
    """Raise WrongType if a user's function has returned a coroutine, which no flow can await."""
    if isinstance(result, Coroutine):
        result.close()  # avoids a second report, that it was never awaited
        raise WrongType(f"{function} cannot be `async def`, or return a coroutine", hint=hint)


def _are_equal(a: Any, b: Any) -> bool:
    return bool(a == b) or repr(a) == repr(b)  # NaN does not equal itself
