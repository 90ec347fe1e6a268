"""Leaves out of a put's response the payloads that its client does not need.

A CONFLICT has only the start of each payload if the client just counts the values. Clients say so
in `Put.omit`. No client uses the only value that a plain put or an unconditional delete is about
to replace.

A PUT_OK lists all siblings, which are often equal because many workers have filled one missing key.
A client that asks for it gets each distinct payload once, and restores the others on arrival.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.large_messages import PREVIEW_BYTES


def only_counts_values(flags: int, omit: int, count: int) -> bool:
    """Whether the client of a put ignores the payloads of a CONFLICT with `count` values."""
    return omit & m.OMIT_CONFLICTING != 0 or (count == 1 and m.is_plain_overwrite(flags))


def truncate_payloads(values: list[list[Any]]) -> None:
    """Reduce the values of a response to their previews."""
    for value in values:
        value[m.VALUE_PAYLOAD] = value[m.VALUE_PAYLOAD][:PREVIEW_BYTES]


def without_repeats(response: m.PutOk) -> m.PutOk:
    """Return a response in which only the first of several equal payloads is present."""
    payloads = [value[m.VALUE_PAYLOAD] for value in response.values]
    if len(set(payloads)) == len(payloads):
        return response
    first: dict[bytes, int] = {}
    sources = [first.setdefault(payload, at) for at, payload in enumerate(payloads)]
    values = [value[:] for value in response.values]
    for at, source in enumerate(sources):
        if source != at:
            values[at][m.VALUE_PAYLOAD] = b""
    return replace(response, values=values, sources=sources)


def restore_repeats(values: list[Any], sources: list[int]) -> None:
    """Fill in the omitted payloads. The values of a malformed response fail when decoded."""
    with suppress(LookupError, TypeError):
        for value, source in zip(values, sources, strict=False):
            value[m.VALUE_PAYLOAD] = values[source][m.VALUE_PAYLOAD]
