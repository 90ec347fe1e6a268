"""Bucket properties: defaults and constraints for the requests to a bucket.

    conflicts  siblings   concurrent values are kept until a client resolves them
               newest     last write wins, see `last_write_wins`
    type       counter, set, register, flag or map: every key must be this CRDT
    r, w       default consistency levels
    ttl_ms     default time to live

Properties are an item of the cluster state (`items.Properties`) and spread by gossip. The node that
receives a request applies them before doing anything else, so they hold for every client. A bucket
without properties uses the ring's defaults.

The item is kept when all its properties are reset. A deleted item would look like one that was
never received, and gossip would bring an older version back.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.messages import ALL, DELETE, QUORUM, UPDATE, Malformed, Message
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.items import NEWEST, NO_PROPERTIES, SIBLINGS, Properties
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.cluster.ring import BUCKET_BYTES_MAX
from dynamo.core.values import crdt

# Maximum number of buckets with properties. It is below the cluster state's limit, so that buckets
# configured on both sides of a network partition still fit after the merge.
BUCKETS_MAX = 1_000
TTL_MS_MAX = 1 << 47

Body = dict[str, Any]
Known = Mapping[str, Properties]  # by hex-encoded bucket name
_CONFLICTS = {"siblings": SIBLINGS, "newest": NEWEST}
_TYPES = {name: kind for kind, name in crdt.NAMES.items()}
_LEVELS = {"one": 1, "quorum": QUORUM, "all": ALL}


# --- requests -------------------------------------------------------------------------------------


def properties_of(properties: Known, key: bytes) -> Properties:
    """Return the properties of a full key's bucket, or NO_PROPERTIES."""
    if not key[0]:  # in a group
        key = key[1:]
    return properties.get(key[1 : key[0] + 1].hex(), NO_PROPERTIES)


def is_last_write_wins(known: Known, full: bytes) -> bool:
    """Return whether a full key is in a last-write-wins bucket."""
    return properties_of(known, full).conflicts == NEWEST


def with_defaults(
    properties: Properties, request: m.Put | m.Get, owners: int, forwarded: bool = False
) -> m.Put | m.Get:
    """Apply bucket defaults to a request. `owners` is the key's current replica count.

    A put with the client's own TTL gets NO_TTL, which distinguishes it from an equal default.
    """
    if isinstance(request, m.Get):
        return replace(request, r=request.r or min(properties.r, owners))
    exempt = request.flags & (DELETE | UPDATE | m.NO_TTL)
    expires = not exempt and request.value[:1] != crdt.CRDT_TAG
    ttl_ms = request.ttl_ms or properties.ttl_ms * expires
    flags = request.flags | (m.NO_TTL if request.ttl_ms and not forwarded else 0)
    return replace(request, w=request.w or min(properties.w, owners), ttl_ms=ttl_ms, flags=flags)


def mismatch(properties: Properties, message: Message) -> str:
    """Return why a request does not match the bucket's type, or ""."""
    if not properties.type or not isinstance(message, m.Put) or message.flags & DELETE:
        return ""
    kind = _type_of(message.value, message.flags)
    if kind in (properties.type, None):
        return ""
    given = f"a {crdt.NAMES[kind]}" if kind else "a plain value"
    return (
        f"every key in this bucket must be a {crdt.NAMES[properties.type]}, but the "
        f"request is for {given}"
    )


def _type_of(payload: bytes, flags: int) -> int | None:
    """Return 0 for a plain value, or None for an invalid one, which the coordinator rejects."""
    try:
        if flags & UPDATE:
            kind = msgspec.msgpack.decode(payload)[0]
            return kind if type(kind) is int and kind in crdt.NAMES else None
        return crdt.decode(payload).kind if payload[:1] == crdt.CRDT_TAG else 0
    except Malformed, msgspec.DecodeError, RecursionError, TypeError, ValueError, LookupError:
        return None


# --- changes --------------------------------------------------------------------------------------


def list_buckets(known: Known) -> list[reports.Bucket]:
    """List the buckets that have properties, in the format of `bucket_report`."""
    return [
        bucket_report(name, properties)
        for name, properties in sorted(known.items())
        if properties[1:] != NO_PROPERTIES[1:]
    ]


def bucket_report(name: str, properties: Properties) -> reports.Bucket:
    """Return properties as plain values, with None for an unset type, level or ttl."""
    return {
        "bucket": name,  # in hex
        "conflicts": _word(_CONFLICTS, properties.conflicts),
        "type": crdt.NAMES.get(properties.type),
        "r": _level_report(properties.r),
        "w": _level_report(properties.w),
        "ttl_ms": properties.ttl_ms or None,
    }


def _word(words: dict[str, int], value: int) -> str:
    return next(word for word, meant in words.items() if meant == value)


def _level_report(value: int) -> int | str | None:
    return _word(_LEVELS, value) if value < 0 else value or None


def change_bucket(cluster: ClusterState, n: int, body: Body) -> reports.Bucket:
    """Update a bucket's properties and return the result. `n` is the replication factor."""
    name, updated = apply_change(cluster.properties, n, body)
    properties = cluster.properties.get(name)
    if updated != (properties or NO_PROPERTIES):
        if properties is None and len(cluster.properties) >= BUCKETS_MAX:
            raise Refusal(
                f"the limit of {BUCKETS_MAX:,} buckets with properties has been reached (reset "
                "buckets still count): reuse one of them"
            )
        cluster.change(f"p/{name}", updated)
    return bucket_report(name, updated)


def apply_change(known: Known, n: int, body: Body) -> tuple[str, Properties]:
    """Return the bucket and its properties after {"bucket": hex, "set": {property: value}}.

    A value of None resets a property to its default.
    """
    name, wanted = _name(body.get("bucket")), body.get("set")
    if type(wanted) is not dict:
        raise Refusal("properties must be a mapping of names to values")
    properties = updated = known.get(name, NO_PROPERTIES)
    for field, value in wanted.items():
        if field not in _READ:
            raise Refusal(f"unknown bucket property {field!r:.40}: choose from {', '.join(_READ)}")
        read = 0 if value is None else _READ[field](field, value, n)
        updated = updated._replace(**{field: read})
    _check_compatible(updated)
    return name, properties if updated == properties else updated._replace(ver=properties.ver + 1)


def _name(text: Any) -> str:
    try:
        name = bytes.fromhex(text)
    except TypeError, ValueError:
        name = b""
    if not 1 <= len(name) <= BUCKET_BYTES_MAX:
        raise Refusal(f"a bucket name must have 1 to {BUCKET_BYTES_MAX} bytes and be hex-encoded")
    return name.hex()


def _choice(words: dict[str, int]) -> Callable[[str, Any, int], int]:
    def read(field: str, value: Any, n: int) -> int:
        if type(value) is not str or value not in words:
            raise Refusal(f"{field} must be one of {', '.join(words)}, not {value!r:.40}")
        return words[value]

    return read


def _level(field: str, value: Any, n: int) -> int:
    if type(value) is str and value in _LEVELS:
        return _LEVELS[value]
    if type(value) is not int or value < 1:
        raise Refusal(
            f"{field} must be a number from 1 to {n}, 'quorum' or 'all', not {value!r:.40}"
        )
    if value > n:
        raise Refusal(f"{field}={value} can never be met: this ring keeps {n} replicas")
    return value


def _ttl(field: str, value: Any, n: int) -> int:
    if type(value) is not int or not 1 <= value <= TTL_MS_MAX:
        raise Refusal(f"{field} must be a positive whole number of milliseconds, not {value!r:.40}")
    return value


_READ: dict[str, Callable[[str, Any, int], int]] = {
    "conflicts": _choice(_CONFLICTS),
    "type": _choice(_TYPES),
    "r": _level,
    "w": _level,
    "ttl_ms": _ttl,
}


def _check_compatible(updated: Properties) -> None:
    """Reject incompatible combinations of properties."""
    kind = crdt.NAMES.get(updated.type)
    if kind and updated.conflicts == NEWEST:
        raise Refusal(
            f"a {kind} merges all updates, so it cannot use last write wins: leave conflicts at "
            "its default",
            "dynamo bucket set NAME --default conflicts",
        )
    if kind and updated.ttl_ms:
        raise Refusal(
            f"a {kind} bucket cannot have a default expiry: leave ttl at its default",
            "dynamo bucket set NAME --default ttl",
        )
