"""The stored form of a web session, and how concurrent versions merge.

A last-write-wins bucket discards concurrent plain values, but keeps concurrent CRDT states. Each
record is therefore wrapped in the CRDT map {WRAPPER: {record}}, and stored as a complete state. A
CRDT update would not do: it gives all siblings, even a revocation marker, the last writer's TTL.

Field values are opaque bytes here. Only the application's serializer decodes them.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import NamedTuple

import msgspec

from dynamo.core.base.messages import Malformed
from dynamo.core.values import crdt
from dynamo.core.values.dvv import ACTOR_BYTES

WRAPPER = "dynamo.session"
# How long revocations and field removals outlive a session: the longest tolerated partition.
GRACE_DAYS = 7
GRACE_MS = GRACE_DAYS * 86_400_000
_CODEC_TAG = b"\x01"  # set elements are MessagePack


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


def without_old_removals(fields: dict[str, Field], now_ms: int) -> dict[str, Field]:
    """Drop the removed fields that no concurrent version can still hold."""
    return {
        name: field
        for name, field in fields.items()
        if field.data or field.version > now_ms - GRACE_MS
    }


def encode(record: Record) -> bytes:
    """Return the payload that stores a record."""
    element = _CODEC_TAG + msgspec.msgpack.encode(msgspec.msgpack.encode(record))
    # Each record has its own actor, so that merging the CRDT states keeps all of them.
    actor = blake2b(element, digest_size=ACTOR_BYTES).digest()
    add = [[(crdt.SET, WRAPPER)], crdt.ADD, element]
    return crdt.encode(crdt.apply(crdt.CrdtState(crdt.MAP), [add], actor, 1, 0, {}))


def decode(payload: bytes) -> list[Record]:
    """Return the records in a payload, or [] if it is not a session in this format."""
    try:
        state = crdt.decode(payload)
        elements = state.store.get((crdt.SET, WRAPPER), ()) if state.kind == crdt.MAP else ()
        packed = [msgspec.msgpack.decode(element[1:], type=bytes) for element in elements]
        return [msgspec.msgpack.decode(record, type=Record) for record in sorted(packed)]
    except Malformed, msgspec.DecodeError:
        return []
