"""The stored form of a web session, how concurrent versions merge, and one read and one write.

A session is one key, named by its id. Each write stores a whole `Record` with the context of a
read, so concurrent records become siblings, each with its own TTL. A request that has not read a
revocation marker can therefore neither replace it nor shorten its lifetime.

A last-write-wins bucket discards concurrent plain values, but keeps concurrent CRDT states. Each
record is therefore wrapped in the CRDT map {WRAPPER: {record}}, and put as a complete state, as
`dynamo import` does. A CRDT update would not do: it gives all siblings the TTL of the last writer.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import CallContext, ReadArgs, WriteArgs
from dynamo.client.calls.changes import PLAIN
from dynamo.client.calls.conditional import Target, overtaken, put_if_same
from dynamo.client.calls.responses import left_ms, response_of
from dynamo.client.errors import CodecError
from dynamo.client.options import Level
from dynamo.core.base import messages as m
from dynamo.core.values import crdt
from dynamo.core.values.dvv import ACTOR_BYTES

WRAPPER = "dynamo.session"
# How long revocations and field removals outlive a session: the longest tolerated partition.
GRACE_DAYS = 7
GRACE_MS = GRACE_DAYS * 86_400_000
LARGE_BYTES = 64 << 10


class Field(NamedTuple):
    """One version of a session field. The greatest version wins a merge."""

    version: int  # Unix milliseconds, raised if necessary to exceed the replaced version
    data: bytes  # the serialized {name: value}, or empty if the field was removed
    legacy: bool = False  # serialized with the client's codec instead of the framework's


class Record(msgspec.Struct, omit_defaults=True):
    """A session, or the marker that ends one. The attribute names are part of the format."""

    fields: dict[str, Field] = {}
    lifetime_ms: int = 0
    expires_ms: int = 0  # 0 for a legacy session, which only its TTL expires
    revoked: bool = False
    # The ids that this session was rotated to.
    successors: frozenset[str] = frozenset()
    # Earlier ids whose replicas could not all be checked for a logout when they were rotated.
    unverified: frozenset[str] = frozenset()
    # A logout presented this id after its rotation. Only requests that are still running obey it.
    late_logout: bool = False

    @property
    def ended(self) -> bool:
        return self.revoked or bool(self.successors)


class Stored(NamedTuple):
    """The result of reading a session id."""

    record: Record
    context: bytes
    live: bool  # it exists, and has not ended or expired


def merge(records: Iterable[Record]) -> Record:
    """Merge concurrent records. This is commutative, associative and idempotent."""
    merged = Record()
    for record in records:
        for name, field in record.fields.items():
            merged.fields[name] = max(field, merged.fields.get(name, field))
        merged.lifetime_ms = max(merged.lifetime_ms, record.lifetime_ms)
        merged.expires_ms = max(merged.expires_ms, record.expires_ms)
        merged.revoked |= record.revoked
        merged.late_logout |= record.late_logout
        merged.successors |= record.successors
        merged.unverified |= record.unverified
    return merged


def read(calls: CallContext, key: str, pr: Level | None = None) -> Flow[Stored]:
    """Read a session id and merge its siblings."""
    op = calls.get_op(calls.full_key(key), calls.deadline_ms(), ReadArgs(r=pr, pr=pr))
    yield op
    response: m.GetOk = response_of(op)
    siblings = list(_decode(response.values))
    record = merge(siblings)
    expired = 0 < record.expires_ms <= calls.clock.wall_ms()
    return Stored(record, response.context, bool(siblings) and not record.ended and not expired)


def write(
    calls: CallContext, key: str, record: Record, context: bytes, can_retry: bool = False
) -> Flow[Record]:
    """Replace what `context` covers. Returns the record merged with any concurrent ones.

    With `can_retry`, a large record raises Overtaken instead of becoming a sibling, because every
    later write would have to copy all the siblings.
    """
    ttl_ms = (
        record.lifetime_ms if record.ended else max(1, record.expires_ms - calls.clock.wall_ms())
    )
    if record.ended or not all(field.data for field in record.fields.values()):
        ttl_ms += GRACE_MS  # outlive siblings that still hold what this record removes
    payload = _encode(record)
    params = calls.put_params(WriteArgs(ttl=ttl_ms / 1000), payload)
    full, until = calls.full_key(key), calls.deadline_ms()
    if can_retry and len(payload) >= LARGE_BYTES:
        op = yield from put_if_same(calls, Target(full, params, until), payload, context, None)
        if isinstance(op.response, m.Conflict):
            raise overtaken(full, op.maybe_applied)
    else:
        op = calls.put_op(full, until, params, context)
        yield op
    return merge([record, *_decode(response_of(op).values)])


def _encode(record: Record) -> bytes:
    element = PLAIN.encode("", msgspec.msgpack.encode(record))
    # Each record has its own actor, so that merging the CRDT states keeps all of them.
    actor = blake2b(element, digest_size=ACTOR_BYTES).digest()
    add = [[(crdt.SET, WRAPPER)], crdt.ADD, element]
    empty = crdt.CrdtState(crdt.MAP)
    return crdt.encode(crdt.apply(empty, [add], actor, 1, 0, {}))


def _decode(values: list[Any]) -> Iterator[Record]:
    """Yield the records in a response. Values that are not sessions are skipped."""
    for stamp_ms, payload, *_ in values:
        try:
            value = PLAIN.decode("", payload)
        except CodecError:
            continue
        if not isinstance(value, dict):
            continue
        if payload[:1] == crdt.CRDT_TAG:
            for element in sorted(value.get(WRAPPER, ())):
                yield msgspec.msgpack.decode(element, type=Record)
        else:
            yield Record(dict(_legacy_fields(value, stamp_ms)), left_ms(values))


def _legacy_fields(session: dict[Any, Any], stamp_ms: int) -> Iterator[tuple[str, Field]]:
    """Convert {name: value} from the 0.3 manual, or {name: (version, value)} from `websessions`."""
    versioned = all(
        type(pair) is tuple and len(pair) == 2 and type(pair[0]) is int and pair[0] > 0
        for pair in session.values()
    )
    for name, stored in session.items():
        version, value = stored if versioned else (stamp_ms, stored)
        removed = versioned and value is None
        yield str(name), Field(version, b"" if removed else PLAIN.encode("", {name: value}), True)
