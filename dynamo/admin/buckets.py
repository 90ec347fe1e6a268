"""List buckets, and describe their properties."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from dynamo.admin.bucket_names import bucket_names
from dynamo.admin.changes import choose_contact
from dynamo.admin.connection import AdminConnection
from dynamo.admin.errors import Unhealthy
from dynamo.admin.progress import ProgressCallback, ignore_progress
from dynamo.admin.usage import SILENT, bucket_usage, prefix_usage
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

    `keys` and `size`, in bytes, describe one replica of the data. They are None unless `usage` or
    `prefix` was given.
    """

    name: str | bytes
    properties: bucket_properties.Properties
    keys: int | None
    size: int | None


def configured_buckets(connection: AdminConnection) -> dict[bytes, Properties]:
    """Return the buckets that have properties."""
    contact = choose_contact(connection)
    reply = connection.transport.status(
        {contact.name: contact.address}, reports.BUCKETS, connection.query_timeout
    ).get(contact.name)
    if not reply:
        raise Unhealthy(connection.explained(contact.name, f"{contact.name} {SILENT}"))
    return {bytes.fromhex(x["bucket"]): x for x in reply["buckets"]}


def list_buckets(
    connection: AdminConnection,
    usage: bool = False,
    progress: ProgressCallback = ignore_progress,
    prefix: str | bytes | None = None,
) -> list[Properties]:
    """Return the buckets that have data or properties, or those that have keys with `prefix`.

    With `usage` or `prefix`, each has the fields "keys" and "bytes".
    """
    buckets = configured_buckets(connection)
    sizes: Mapping[bytes, Properties]
    if prefix is not None:
        sizes = prefix_usage(connection, prefix, progress)
    elif usage:
        empty = reports.BucketUsage(keys=0, bytes=0)
        sizes = dict.fromkeys(buckets, empty) | bucket_usage(connection, progress)
    else:
        sizes = {name: {} for name in {*buckets, *bucket_names(connection, progress)}}
    return [{**buckets.get(x, default_properties(x)), **sizes[x]} for x in sorted(sizes)]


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
