"""Checks the times of stored values against the responses that their puts were based on.

A *rewrite* stores what its call has read: a write-back, a `touch` or the last merge of `modify`.

    I4   a rewrite is not ordered after the newest value that it has read
    I20  `modify`, `resolve` and rewrites other than `touch` keep an own expiry to the millisecond
    L3   no timestamp is ahead of every node's ring time, however often its key is written
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from dynamo.core.values import dvv
from dynamo.sim.checkers.history import Write
from dynamo.sim.checkers.oracle import Oracle, uid_of


class ReadValue(NamedTuple):
    """A value in a response."""

    write: Write
    written_ms: int  # its timestamp, or for a rewrite the latest time at which it may be ordered
    expires_ms: int  # 0 if it does not expire


def read_values(oracle: Oracle, values: Sequence[Any]) -> list[ReadValue]:
    """Return those values of a response whose payloads identify their writes."""
    return [
        ReadValue(write, write.written_ms_max or stamp_ms, expiry[0] if expiry else 0)
        for stamp_ms, payload, *expiry in values
        if (write := oracle.writes.get(uid_of(payload)))
    ]


def kept_expiry_ms(read: Sequence[ReadValue]) -> int | None:
    """Return the expiry of a put that keeps that of these values, or None if it may be renewed."""
    if not all(value.expires_ms for value in read):
        return 0
    if any(value.write.lifetime and value.write.lifetime.may_be_default for value in read):
        return None
    return max((value.expires_ms for value in read), default=None)


def check_times(oracle: Oracle, write: Write, value: dvv.Value, where: str) -> None:
    """Check a value that a node has committed."""
    if write.written_ms_max and (late_ms := dvv.written_ms(value) - write.written_ms_max) > 0:
        text = f"{write} is {late_ms} ms newer than the values that it has read, {where}"
        oracle.accuse("I4", write.key, text)
    if write.expires_ms not in (None, value[dvv.EXPIRES_MS]):
        text = f"{write} expires at {value[dvv.EXPIRES_MS]} instead of {write.expires_ms} {where}"
        oracle.accuse("I20", write.key, text)
    if (ahead_ms := oracle.expiry.ahead_ms(value[dvv.STAMP_MS])) > 0:
        oracle.accuse("L3", write.key, f"the timestamp of {write} is {ahead_ms} ms ahead {where}")
