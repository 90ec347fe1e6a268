"""List buckets, and describe their properties."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from dynamo.admin.changes import choose_contact
from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import ProgressCallback, ignore_progress
from dynamo.admin.usage import bucket_usage
from dynamo.client import bucket_properties
from dynamo.client.formatting import key_json
from dynamo.core.base import reports
from dynamo.core.base.durations import UNITS_S

Properties = Mapping[str, Any]

CONFLICTS = ("siblings", "newest")
# Option name -> field name in the protocol.
NAMES = {"conflicts": "conflicts", "type": "type", "r": "r", "w": "w", "ttl": "ttl_ms"}


@dataclass(frozen=True)
class BucketInfo:
    """A bucket and its `properties`. `name` is bytes only if it is not UTF-8.

    `keys` and `size`, in bytes, describe one replica of the data. They are None unless usage was
    requested.
    """

    name: str | bytes
    properties: bucket_properties.Properties
    keys: int | None
    size: int | None


def list_buckets(
    connection: AdminConnection, usage: bool = False, progress: ProgressCallback = ignore_progress
) -> list[Properties]:
    """Return the buckets that have properties.

    With `usage`, add those that hold data, and give each the fields "keys" and "bytes".
    """
    contact = choose_contact(connection)
    reply = connection.transport.status(
        {contact.name: contact.address}, reports.BUCKETS, connection.query_timeout
    ).get(contact.name)
    buckets = {bytes.fromhex(x["bucket"]): x for x in reply["buckets"]} if reply else {}
    if not usage:
        return list(buckets.values())
    sizes = bucket_usage(connection, progress)
    return [
        {**buckets.get(name, default_properties(name)), **sizes.get(name, {"keys": 0, "bytes": 0})}
        for name in sorted({*buckets, *sizes})
    ]


def bucket_info(bucket: Properties) -> BucketInfo:
    """Convert an item of `list_buckets` for the admin API."""
    name: str | bytes
    name = raw = bytes.fromhex(bucket["bucket"])
    with suppress(UnicodeDecodeError):
        name = raw.decode()
    ttl = None if bucket["ttl_ms"] is None else bucket["ttl_ms"] / 1000
    properties = bucket_properties.Properties(
        bucket["conflicts"], bucket["type"], bucket["r"], bucket["w"], ttl
    )
    return BucketInfo(name, properties, bucket.get("keys"), bucket.get("bytes"))


def default_properties(name: bytes) -> Properties:
    return dict.fromkeys(NAMES.values()) | {"bucket": name.hex(), "conflicts": CONFLICTS[0]}


def properties_json(properties: Properties) -> dict[str, Any]:
    return {**properties, "bucket": key_json(bytes.fromhex(properties["bucket"]))}


def property_text(properties: Properties, field: str) -> str:
    value = properties[NAMES[field]]
    if value is None:
        return "–"
    return _ttl_text(value) if field == "ttl" else str(value)


def _ttl_text(ms: int) -> str:
    """Format a duration in option syntax: 30d, 36h, 1500ms."""
    fitting = [unit for unit, s in UNITS_S.items() if unit and not ms % round(s * 1000)]
    unit = max(fitting, key=lambda unit: UNITS_S[unit])
    return f"{ms // round(UNITS_S[unit] * 1000)}{unit}"


def describe_properties(properties: Properties) -> str:
    """Describe the non-default properties, such as "conflicts newest, ttl 30d"."""
    return ", ".join(
        f"{field} {property_text(properties, field)}"
        for field in NAMES
        if properties[NAMES[field]] not in (None, CONFLICTS[0])
    )
