"""Leaves out of a put's response the payloads that its client does not need.

A CONFLICT has only the start of each payload if the client just counts the values. Clients say so
in `Put.omit`. Those before 0.9.0 cannot, but none of them uses the only value that a plain put or
an unconditional delete is about to replace.
"""

from __future__ import annotations

from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.large_messages import PREVIEW_BYTES


def only_counts_values(flags: int, omit: int, count: int) -> bool:
    """Whether the client of a put ignores the payloads of a CONFLICT with `count` values."""
    return omit & m.OMIT_CONFLICTING != 0 or (count == 1 and m.is_plain_overwrite(flags))


def truncate_payloads(values: list[list[Any]]) -> None:
    """Reduce the values of a response to their previews."""
    for value in values:
        value[m.VALUE_PAYLOAD] = value[m.VALUE_PAYLOAD][:PREVIEW_BYTES]
