"""Listings of keys and of a group's rows, and the key inspector.

Values are sent as text, because JavaScript would round large integers.
"""

from __future__ import annotations

import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from dynamo.admin import explain, key_view
from dynamo.admin.connection import AdminConnection
from dynamo.admin.errors import Unhealthy
from dynamo.admin.key_view import KeyView, NodeVersion, Value
from dynamo.admin.placement import encode_key
from dynamo.admin.survey import Survey
from dynamo.admin.usage import top_keys
from dynamo.client.api.blocking import connect
from dynamo.client.api.raw import Raw
from dynamo.client.calls.scan_cursors import Position, from_cursor, to_cursor
from dynamo.client.calls.scan_pages import TRIES, Listings, Pager
from dynamo.client.deadlines import until_ms
from dynamo.client.errors import AccessDenied, KeyInvalid
from dynamo.client.formatting import BASE64, entry_text, key_arg, key_text, size_text
from dynamo.client.options import bucket_prefix
from dynamo.client.parsing import parse_key, parse_sort_key
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import ScanParams
from dynamo.core.admin.usage import TOP_MAX
from dynamo.core.base import groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.cluster import ring

PAGE_KEYS = 50  # a listing stops once it has this many keys, or after SEARCH_S
SEARCH_S = 3.0
GROUP_PAGE_ROWS = 25
PREVIEW_CHARS = 200


def _full_key(survey: Survey, bucket: str, group: str, key: str | None) -> bytes:
    """Encode a key and an optional group, which are in the syntax of the command line.

    A `key` of None gives the prefix of the group.
    """
    try:
        full = encode_key(bucket, parse_key(group or key or ""))
        if group:
            name, _, raw = groups.split(full)
            if len(raw) > groups.GROUP_BYTES_MAX:
                raise ValueError(f"the group name is longer than {groups.GROUP_BYTES_MAX} bytes")
            full = groups.prefix(name, raw)
            if key is not None:
                full += sort_keys.encode(parse_sort_key(key))
    except ValueError as error:
        raise KeyInvalid(str(error), key=key) from error
    limit = max(x["settings"]["key_bytes_max"] for x in survey.replies.values())
    if limit < groups.key_bytes(full):
        raise KeyInvalid(f"the key is longer than {limit:,} bytes", key=key)
    return full


def _entry(full: bytes) -> dict[str, str]:
    """Return the label of a key or a group prefix, and the arguments that select it."""
    _, group, raw = groups.split(full)
    if group and not raw:
        return {"label": key_text(group), "group": _argument(group)}
    key = sort_keys.decode(raw) if group else raw
    return {
        "label": entry_text(group or None, key),
        "group": _argument(group),
        "key": _argument(key, bool(group)),
    }


def _argument(key: sort_keys.SortKey, grouped: bool = False) -> str:
    """Return a key in a form that survives a text field and the clipboard."""
    if (text := key_arg(key, grouped)).isprintable() or not isinstance(key, str | bytes):
        return text
    return BASE64 + b64encode(key.encode() if isinstance(key, str) else key).decode()


@contextmanager
def _raw_client(connection: AdminConnection, survey: Survey) -> Iterator[Raw]:
    seeds = ",".join(str(survey.ring.nodes[name]) for name in survey.replies)
    with connect(f"dynamo://{seeds}", key=connection.options().key, slow_call=0) as client:
        yield Raw(client)


def list_keys(
    connection: AdminConnection,
    survey: Survey,
    bucket: str,
    prefix: str,
    after: str,
    only_groups: bool = False,
) -> dict[str, object]:
    """List the next keys and groups for which any responding replica has a value.

    Unlike a client's scan, this reads no values, so it does not repair the replicas that the user
    is about to inspect. It also returns in time when few keys match. Pages may overlap.
    """
    head = bucket_prefix(bucket)
    match = _full_key(survey, bucket, "", prefix) if prefix else head
    position = from_cursor(after, match)[1] if after else (0, b"")
    partitions, deadline = survey.ring.partitions, time.monotonic() + SEARCH_S
    keys: set[bytes] = set()  # plain keys and group prefixes
    skipped = 0
    with _raw_client(connection, survey) as raw:
        lister = _Lister(raw, survey, match, connection.query_timeout)
        while position[0] < partitions and len(keys) < PAGE_KEYS and time.monotonic() < deadline:
            listings = lister.list_from(position)
            partition, start = listings.end
            for storage_key in listings.keys(listings.end):
                if groups.is_grouped(full := full_key_of(storage_key)):
                    keys.add(groups.prefix_of(full))
                elif not only_groups:
                    keys.add(full)
                if len(keys) == PAGE_KEYS:
                    partition, start = partition_of_storage_key(storage_key), storage_key
                    break
            skipped += sum(not listings.stamps[x] for x in range(position[0], partition))
            position = partition, _past_group(start, match, keys, partitions)
    return {
        "keys": [_entry(full) for full in sorted(keys)],
        "after": to_cursor(partitions, position, match) if position[0] < partitions else None,
        "searched": position[0] / partitions,
        "skipped": skipped,
    }


def _past_group(start: bytes, match: bytes, listed: set[bytes], partitions: int) -> bytes:
    """Move a cursor past the rest of a group that is already listed or does not match."""
    full = full_key_of(start)
    if groups.is_grouped(full):
        prefix = groups.prefix_of(full)
        if prefix in listed or not groups.matches(full, match):
            return ring.storage_key(prefix, partitions) + sort_keys.END
    return start


def list_rows(
    connection: AdminConnection, survey: Survey, bucket: str, group: str, after: str
) -> dict[str, object]:
    """Return the rows of a group that follow the sort key `after`, in order. Repairs nothing."""
    full, partitions = _full_key(survey, bucket, group, after or None), survey.ring.partitions
    if not groups.is_grouped(full):
        raise KeyInvalid("enter the name of a group", key=group)
    prefix, partition = groups.prefix_of(full), ring.partition_of(full, partitions)
    start = ring.storage_key(full, partitions)
    replicas = {x: survey.replies[x] for x in survey.ring.owners[partition] if x in survey.replies}
    deadline = time.monotonic() + SEARCH_S
    rows: list[dict[str, object]] = []
    with _raw_client(connection, survey) as raw:
        lister = _Lister(raw, survey, prefix, connection.query_timeout)
        while start and time.monotonic() < deadline:
            listings = lister.list_from((partition, start))
            if not listings.pages:
                raise Unhealthy("no replica of this group responded")
            start = listings.end[1]
            for key in map(full_key_of, listings.keys(listings.end)):
                if len(rows) == GROUP_PAGE_ROWS or (rows and time.monotonic() > deadline):
                    return {"rows": rows, "partition": partition, "after": rows[-1]["key"]}
                view = explain.inspect(connection, survey._replace(replies=replicas), key)
                rows.append(_row(key, view))
    last = _entry(full_key_of(start))["key"] if start else None
    return {"rows": rows, "partition": partition, "after": last}


def list_conflicts(connection: AdminConnection) -> list[dict[str, object]]:
    """Return the keys with the most unresolved siblings. This reads one replica of every key."""
    top = {bytes.fromhex(x["key"]): x for x in top_keys(connection, b"", "conflicts", TOP_MAX)}
    return [
        {
            "bucket": groups.split(full).bucket.decode(errors="replace"),
            "siblings": key["siblings"],
            **_entry(full),
        }
        for full, key in top.items()
    ]


def _row(full: bytes, view: KeyView) -> dict[str, object]:
    newest = next(iter(view.shown), None)
    return {
        "label": key_text(sort_keys.decode(groups.split(full).key), grouped=True),
        "key": _entry(full)["key"],
        "text": newest and explain.value_texts([newest], PREVIEW_CHARS)[0],
        "size": newest and size_text(newest.size),
        "written": newest and newest.stamp_ms / 1000,
        **_condition(view),
    }


def _condition(view: KeyView) -> dict[str, object]:
    """Return whether the responding replicas agree, and how many siblings need resolving."""
    replicas = [version for version in view.versions if version.is_replica]
    return {
        "converged": all(version.current for version in replicas if version.responded),
        "silent": sum(not version.responded for version in replicas),
        "conflict": len(view.shown) if len(view.shown) > 1 and not view.is_crdt else 0,
    }


class _Lister:
    """Lists keys on all live replicas, of any site. It needs no quorum."""

    def __init__(self, raw: Raw, survey: Survey, match: bytes, timeout_s: float) -> None:
        self._raw = raw
        self._survey = survey
        self._timeout_ms = int(timeout_s * 1000)
        self._pager = Pager(match, self._timeout_ms)

    def list_from(self, start: Position) -> Listings:
        """List the next partitions."""
        denials: list[AccessDenied] = []

        def collect(run: object, result: None, error: Exception | None) -> None:
            if isinstance(error, AccessDenied):
                denials.append(error)

        listings = self._pager.window(start, self._survey.ring.partitions)
        flows = self._pager.flows(listings, listings.partitions, self._replicas, self._request)
        self._raw.stream(flows, collect)
        if denials:
            raise denials[0]
        self._pager.advance(listings)
        self._pager.left_out.clear()  # it may be a partition's last replica
        return listings

    def _replicas(self, partition: int) -> tuple[str, ...]:
        survey = self._survey
        return tuple(name for name in survey.ring.owners[partition] if name in survey.replies)

    def _request(self, name: str, params: ScanParams) -> Op:
        # The client knows the names of only one site's nodes.
        pin = str(self._survey.ring.nodes[name]) if self._survey.ring.is_multi_site else name
        return Op(m.Scan, b"", until_ms(self._timeout_ms), params, tries=TRIES, pin=pin)


def inspect(
    connection: AdminConnection, survey: Survey, bucket: str, group: str, key: str
) -> dict[str, object]:
    """Return what `dynamo explain` shows."""
    full = _full_key(survey, bucket, group, key)
    view, entry = explain.inspect(connection, survey, full), _entry(full)
    advice = explain.next_step(view, entry["key"], bucket=bucket, group=entry["group"] or None)
    return {
        "label": entry["label"],
        "headline": key_view.headline(view),
        **_condition(view),
        "partition": view.partition,
        "values": [
            *map(partial(_value, view), view.values, explain.value_texts(view.values), strict=True)
        ],
        "nodes": [_node_version(view, version) for version in view.versions if version.role],
        "notes": [note for note in explain.notes(view, survey.sides()) if note],
        "next": advice.splitlines()[0],
    }


def _value(view: KeyView, value: Value, text: str | None) -> dict[str, object]:
    expired = "Tombstone" if value.tombstone else "Expired value"
    return {
        "title": f"Value {value.number}" if value.number else expired,
        "text": text,
        "deleted": value.tombstone,
        "size": size_text(value.size),
        "dots": [key_view.dot_text(view, dot) for dot in value.dots],
        "written": value.stamp_ms / 1000,
        "expires": value.expires_ms / 1000,
    }


def _node_version(view: KeyView, version: NodeVersion) -> dict[str, object]:
    return {
        "name": version.name,
        "role": explain.role(version),
        "replica": version.is_replica,
        "answers": version.responded,
        "corrupt": version.corrupt,
        "current": version.current,
        "has": [view.values.index(value) for value in version.has],
        "superseded": version.superseded,
        "clock": sorted(key_view.dot_text(view, dot) for dot in version.clock.items()),
        "digest": version.digest[:8],
    }
