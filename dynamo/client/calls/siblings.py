"""Turns the siblings of a response into one value, or into a ConflictError."""

from __future__ import annotations

from typing import Any

from dynamo.client import merge as merges
from dynamo.client.calls import writing
from dynamo.client.calls.call_context import CallContext
from dynamo.client.calls.merging import call_merge
from dynamo.client.calls.responses import (
    Identical,
    ValuesResponse,
)
from dynamo.client.merge import Merge
from dynamo.core.base import messages as m
from dynamo.core.base.sort_keys import SortKey

Key = SortKey

NEEDS_NEWER_CLASS = (
    "They have fields that this bucket's class does not declare, and so cannot merge. Get the key "
    "with the newer class, or call .resolve(value), which erases those fields"
)


def single_value(
    calls: CallContext,
    key: Key,
    response: ValuesResponse,
    merge: Merge,
    default: Any,
    maybe_applied: bool,
) -> Any:
    """Decode a response's values and merge them into one."""
    siblings = calls.decode_all(key, response.values)
    if len(siblings) < 2:
        return siblings[0] if siblings else default
    return merge_siblings(calls, key, siblings, response, merge, maybe_applied)


def merge_siblings(
    calls: CallContext,
    key: Key,
    siblings: list[Any],
    response: ValuesResponse,
    merge: Merge,
    maybe_applied: bool = False,
) -> Any:
    """Resolve siblings into one value, or raise ConflictError."""
    try:
        merged = call_merge(merge, siblings)
    except merges.Undecided:
        if isinstance(siblings, Identical):
            return siblings[0]
        hint = writing.conflict_hint(calls, siblings, merge)
        raise writing.conflict_error(calls, key, siblings, response, maybe_applied, hint) from None
    calls.driver.metrics.merges += 1
    return merged


def payloads_of(values: list[Any]) -> list[bytes]:
    """Return the payloads of a response's values."""
    return [value[m.VALUE_PAYLOAD] for value in values]


def encode_replacement(
    calls: CallContext, key: Key, value: Any, read: ValuesResponse, merge: Merge
) -> bytes:
    """Encode a value that was computed from a response, or raise ConflictError."""
    try:
        return calls.coder.encode_derived(key, value, payloads_of(read.values), merge)
    except merges.Undecided:
        siblings = calls.decode_all(key, read.values)
        raise writing.conflict_error(calls, key, siblings, read, False, NEEDS_NEWER_CLASS) from None
