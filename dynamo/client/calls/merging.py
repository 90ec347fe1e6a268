"""Calls a merge function without losing the fields that only a newer version of a class has."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

from dynamo.client.merge import Merge, Undecided
from dynamo.client.unknown_fields import held_by, inherit


def call_merge(merge: Merge, siblings: list[Any]) -> Any:
    """Call a merge function, and give its result the `UnknownFields` of all siblings.

    A function that returns a sibling unchanged has chosen that whole value. Otherwise, raises
    Undecided if the siblings disagree on an unknown field, which only a newer function can merge.
    """
    unknown = [pair for held in map(held_by, siblings) if held for pair in held[1].items()]
    if not unknown:
        return merge(list(siblings))
    copies = deepcopy(siblings)  # the function may change its arguments
    merged = merge(list(copies))
    for copy, sibling in zip(copies, siblings, strict=True):
        if merged is copy and _are_equal(merged, sibling):
            return merged
    by_name = dict(unknown)
    if not all(_are_equal(item, by_name[name]) for name, item in unknown):
        raise Undecided
    for sibling in siblings:
        merged = inherit(merged, sibling)
    return merged


def _are_equal(a: Any, b: Any) -> bool:
    return bool(a == b) or repr(a) == repr(b)  # NaN does not equal itself
