"""Calls a merge function without losing the fields that only a newer version of a class has."""

from __future__ import annotations

from collections.abc import Coroutine
from copy import deepcopy
from typing import Any

from dynamo.client.calls.call_context import ValueCoder
from dynamo.client.encoding.codec import Coder
from dynamo.client.encoding.comparison import difference
from dynamo.client.errors import CodecError, WrongType
from dynamo.client.merge import Merge, Undecided, discards_siblings
from dynamo.client.unknown_fields import held_by, inherit
from dynamo.core.base.sort_keys import SortKey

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


def encode_derived(
    coder: ValueCoder, key: SortKey, value: Any, sources: list[bytes], merge: Merge
) -> bytes:
    """Encode a value that was computed from stored payloads, keeping their undeclared fields.

    Raises Undecided if only a newer class can merge those fields.
    """
    payload = coder.encode(key, value)
    if not isinstance(coder, Coder) or coder.type is None:
        return payload
    sources = sources[:1] if len(set(sources)) == 1 else sources
    fields = [coder.undeclared_fields(source) for source in sources]
    if len(sources) > 1 and any(fields):
        chosen = _chosen_sibling(coder, key, sources, merge)
        fields = fields if chosen is None else [fields[chosen]]
    if not any(fields):
        return payload
    try:
        return coder.with_fields(key, value, payload, list(filter(None, fields)))
    except CodecError as error:
        if len(fields) > 1:
            raise Undecided from error
        raise


def _chosen_sibling(coder: Coder, key: SortKey, sources: list[bytes], merge: Merge) -> int | None:
    """Return the position of the sibling that a merge function prefers to all others, if any."""
    siblings = [coder.decode(key, source) for source in sources]
    merged = _merged(merge, siblings)
    equal = [n for n, data in enumerate(sources) if not difference(merged, coder.decode(key, data))]
    if len(equal) > 1 and not discards_siblings(merge):  # they differ only in undeclared fields
        return None
    return next((n for n in equal if siblings[n] is merged), None)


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
