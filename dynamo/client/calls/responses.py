"""Helpers for reading the response to a finished operation."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, NamedTuple

from msgspec.structs import replace

from dynamo.client.errors import ConfigurationError
from dynamo.client.protocol.degrading import found_no_replica
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.outcomes import UPGRADE_HINT
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Malformed
from dynamo.core.values import crdt, packed
from dynamo.core.version import OLDEST_SUPPORTED

ValuesResponse = m.GetOk | m.Conflict | m.PutOk

_WITH_VALUES = frozenset(kind for kind in m.NUMBERS if issubclass(kind, m.WithValues))


class Identical(list[Any]):
    """Siblings that are plain puts of the same bytes. They read as one value."""


def siblings_of(response: m.WithValues) -> list[Any]:
    """Return a response's values, as `Identical` if the node reports that they are."""
    return Identical(response.values) if getattr(response, "identical", 0) else response.values


def response_of(op: Op) -> Any:
    """Return a finished operation's response, or raise its error."""
    if op.error is not None:
        raise op.error
    response = op.response
    assert response is not None, "flows are resumed when their operation has ended"
    if type(response) in _WITH_VALUES and len(response.values) > 1:
        return replace(response, values=merge_crdt_siblings(siblings_of(response)))
    return response


def own_context(op: Op) -> bytes:
    """Return a context that covers an acknowledged write, but none of its siblings."""
    response: m.PutOk = op.response
    return (response.own or op.context) if response.values else response.context


def with_degraded[R](flow: Generator[Op, Op, R]) -> Generator[Op, Op, tuple[R, bool]]:
    """Run a flow, and return its result and whether any of its operations lacked a quorum."""
    degraded = False
    try:
        op = next(flow)
        while True:
            yield op
            degraded |= bool(getattr(op.response, "degraded", 0)) or found_no_replica(op)
            op = flow.send(op)
    except StopIteration as stop:
        return stop.value, degraded


def left_ms(values: list[Any]) -> int:
    """Return the longest original TTL of these values in ms, or 0 if any never expires."""
    if any(len(value) <= m.VALUE_EXPIRES_MS for value in values):
        return 0
    # A timestamp that is ahead of the clock can be later than the expiry.
    ttls = (max(1, value[m.VALUE_EXPIRES_MS] - value[m.VALUE_STAMP_MS]) for value in values)
    return int(max(ttls, default=0))


class Expiry(NamedTuple):
    """The fields with which a put keeps the expiry of the values that it replaces."""

    flags: int = 0
    ttl_ms: int = 0
    expires_ms: int = 0

    @classmethod
    def of(cls, response: ValuesResponse) -> Expiry:
        """If any value is permanent, so is the result. A new key gets the bucket's default.

        Raises ConfigurationError for an unsupported node's response, which lacks the origin.
        """
        values = response.values
        if not (ttl_ms := left_ms(values)):
            return cls(m.NO_TTL | m.KEEP_NO_TTL if values else 0)
        if response.expiry_origin is None:
            message = f"the value came from a node that runs a release before {OLDEST_SUPPORTED}"
            raise ConfigurationError(message, hint=UPGRADE_HINT)
        if response.expiry_origin == m.OWN_TTL:
            return cls(m.KEEP_TTL, ttl_ms, max(value[m.VALUE_EXPIRES_MS] for value in values))
        return cls(m.KEEP_TTL, 0 if response.expiry_origin == m.BUCKET_TTL else ttl_ms)


def _merged(siblings: list[Any]) -> list[Any]:
    """Merge CRDT siblings, given newest first. The result expires with the last of them."""
    state = packed.merge(packed.decode(value[m.VALUE_PAYLOAD]) for value in siblings)
    merged = [siblings[0][m.VALUE_STAMP_MS], packed.encode(state)]
    if all(len(value) > m.VALUE_EXPIRES_MS and value[m.VALUE_EXPIRES_MS] for value in siblings):
        merged.append(max(value[m.VALUE_EXPIRES_MS] for value in siblings))
    return merged


def merge_crdt_siblings(values: list[Any]) -> list[Any]:
    """Return a key's values, newest first, with CRDT states of the same type merged."""
    kinds: dict[int, list[Any]] = {}
    states = [value for value in values if value[m.VALUE_PAYLOAD][:1] == b"\x05"]
    if len(states) < 2:
        return values
    plain = [value for value in values if value[m.VALUE_PAYLOAD][:1] != crdt.CRDT_TAG]
    try:
        for value in states:
            kinds.setdefault(crdt.kind_of(value[m.VALUE_PAYLOAD]), []).append(value)
        merged = [_merged(siblings) for siblings in kinds.values()]
    except Malformed:
        return values  # decoding them reports the error
    return sorted([*merged, *plain], key=lambda value: -value[m.VALUE_STAMP_MS])
