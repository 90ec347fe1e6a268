"""Key listings and the key inspector.

Values are sent as text, because JavaScript would round large integers.
"""

from __future__ import annotations

import time

from dynamo.cli.common import show, suggest
from dynamo.cli.common.shared import Shell
from dynamo.cli.common.survey import Survey
from dynamo.cli.values import explain, keyview
from dynamo.cli.values.keyview import Holding, KeyView, Value
from dynamo.cli.watch.ring import full_key
from dynamo.client.calls.scan import PAGE_ROWS, from_cursor, to_cursor
from dynamo.client.errors import KeyInvalid
from dynamo.client.options import bucket_name
from dynamo.core.base import groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.server.admin import REQ, Denied

PAGE_KEYS = 50  # a listing stops once it has this many keys, or after SEARCH_S
SEARCH_S = 3.0


def _full_key(shell: Shell, found: Survey, bucket: str, group: str, key: str) -> bytes:
    """Encode a key and an optional group, which are in the syntax of the command line."""
    try:
        full = full_key(shell, show.parse_key(group or key), bucket)
        if group:
            name, _, raw = groups.split(full)
            if len(raw) > groups.GROUP_BYTES_MAX:
                raise ValueError(f"the group name is longer than {groups.GROUP_BYTES_MAX} bytes")
            full = groups.prefix(name, raw) + sort_keys.encode(show.parse_sort_key(key))
    except ValueError as error:
        raise KeyInvalid(str(error), key=key) from error
    limit = max(x.get("settings", {}).get("key_bytes_max", 0) for x in found.answers.values())
    if 0 < limit < groups.key_bytes(full):
        raise KeyInvalid(f"the key is longer than {limit:,} bytes", key=key)
    return full


def _entry(full: bytes) -> dict[str, str]:
    """Return a key's label, and the arguments from which `_full_key` encodes it."""
    _, group, raw = groups.split(full)
    key = sort_keys.decode(raw) if group else raw
    return {
        "label": show.entry_text(group or None, key),
        "group": show.key_arg(group),
        "key": show.key_arg(key, bool(group)),
    }


def list_keys(
    shell: Shell, found: Survey, bucket: str, prefix: str, after: str
) -> dict[str, object]:
    """List the next keys for which any responding replica has a value.

    Unlike a client's scan, this reads no values, so it does not repair the replicas that the user
    is about to inspect. It also returns in time when few keys match. Pages may overlap.
    """
    head = ring.full_key(bucket_name("bucket", bucket).encode(), b"")
    match = _full_key(shell, found, bucket, "", prefix) if prefix else head
    arc, start = from_cursor(after, match)[1] if after else (0, b"")
    partitions, deadline = found.ring.partitions, time.monotonic() + SEARCH_S
    keys: set[bytes] = set()
    skipped = 0
    while arc < partitions and len(keys) < PAGE_KEYS and time.monotonic() < deadline:
        pages = _pages(shell, found, match, arc, start)
        skipped += not pages
        keys.update(key for page in pages for key in page.keys)
        start = min((page.upto for page in pages if page.upto), default=b"")
        arc += not start
    return {
        "keys": [_entry(full) for full in sorted(keys)],
        "after": to_cursor(partitions, (arc, start), match) if arc < partitions else None,
        "searched": arc / partitions,
        "skipped": skipped,
    }


def _pages(shell: Shell, found: Survey, match: bytes, arc: int, start: bytes) -> list[m.ScanIs]:
    """Request one page from each live replica of a partition."""
    nodes = {x: found.ring.nodes[x] for x in found.ring.owners[arc] if x in found.answers}
    timeout_ms = int(shell.ask_s * 1000)
    request = m.Scan(REQ, timeout_ms, arc, found.ring.version, 0, match, start, PAGE_ROWS, groups=1)
    replies = shell.admin.ask(nodes, request, shell.ask_s).values()
    for reply in replies:
        if isinstance(reply, m.Failed) and reply.code == m.DENIED:
            raise Denied(reply.text)
    return [reply for reply in replies if isinstance(reply, m.ScanIs)]


def inspect(shell: Shell, found: Survey, bucket: str, group: str, key: str) -> dict[str, object]:
    """Return what `dynamo explain` shows."""
    full = _full_key(shell, found, bucket, group, key)
    view = explain.inspect(shell, found, full)
    command = suggest.command("explain", key, bucket=bucket, group=group or None)
    replicas = [holding for holding in view.holdings if holding.is_owner]
    return {
        "label": _entry(full)["label"],
        "headline": keyview.headline(view),
        "converged": all(holding.current for holding in replicas),
        "partition": view.arc,
        "values": [_value(view, value) for value in view.values],
        "nodes": [_holding(view, holding) for holding in view.holdings if holding.role],
        "notes": [note for note in explain.notes(view, found.sides()) if note],
        "next": explain.next_command(view, command.removeprefix("dynamo explain ")),
    }


def _value(view: KeyView, value: Value) -> dict[str, object]:
    shown = not value.tombstone and not value.cut
    expired = "Tombstone" if value.tombstone else "Expired value"
    return {
        "title": f"Value {value.number}" if value.number else expired,
        "text": show.value_text(explain.decoded(value)) if shown else None,
        "deleted": value.tombstone,
        "size": show.size(value.size),
        "dots": [keyview.dot_text(view, dot) for dot in value.dots],
        "written": value.stamp_ms / 1000,
        "expires": value.expires_ms / 1000,
    }


def _holding(view: KeyView, holding: Holding) -> dict[str, object]:
    return {
        "name": holding.name,
        "role": explain.role(holding),
        "replica": holding.is_owner,
        "answers": holding.answered,
        "corrupt": holding.corrupt,
        "current": holding.current,
        "has": [view.values.index(value) for value in holding.has],
        "superseded": holding.superseded,
        "clock": sorted(keyview.dot_text(view, dot) for dot in holding.clock.items()),
        "digest": holding.digest[:8],
    }
