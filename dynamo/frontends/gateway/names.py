"""List the buckets of the ring or the groups of a bucket, one page at a time.

Neither has an index, so both scan the keys. A group is one range of the scan, and a page of groups
ends where the next begins. A bucket has keys everywhere, so a page of buckets covers the *segment*
that can be scanned in the time limit, and further pages scan it again if it has more names.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from heapq import nsmallest
from itertools import islice

import msgspec
from starlette.responses import Response

from dynamo.client.calls import buckets as bucket_calls
from dynamo.client.calls.batch import Flow, batch
from dynamo.client.calls.responses import response_of
from dynamo.client.calls.scan_cursors import Position
from dynamo.client.causality.context import from_text, to_text
from dynamo.client.formatting import key_json
from dynamo.client.protocol.binding import Binding
from dynamo.core.base import groups, sort_keys
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.frontends.asgi.responses import json_response
from dynamo.frontends.gateway import limits, schemas
from dynamo.frontends.gateway.call import Call
from dynamo.frontends.gateway.pages import no_progress
from dynamo.frontends.gateway.parameters import invalid

CURSOR_VERSION = 65  # distinct from other tokens and cursors

# The scan cursor at which a segment starts, its end if known, and the last name already listed.
Segment = tuple[str, Position | None, bytes]


class _NameScan:
    """Finds the names that have a key with a value. Keys are read only until one has."""

    def __init__(self, call: Call, match: bytes, after: str, name_of: Callable[[bytes], bytes]):
        """`name_of` returns the name for a full key, or b"" to skip the key."""
        self.walk = call.view._calls.scan_full_keys(match, after or None, None, False)
        self.found: dict[bytes, bytes] = {}  # a storage key for each name
        self.position = self.start = self.walk.position
        self.complete = False
        self._view = call.view
        self._name_of = name_of

    async def run(self, is_enough: Callable[[], bool]) -> None:
        """Scan until there are enough names, or to the end of the ring or of the time limit."""
        binding = Binding("scan")
        try:
            async with asyncio.timeout(limits.WORK_S_MAX) as limit:
                while not self.complete and not is_enough():
                    listed = await self._view._driver.run_batch(
                        binding.apply(self.walk.list_keys())
                    )
                    await self._confirm(listed)
                    self.position, self.complete = self.walk.position, self.walk.complete
        except TimeoutError:
            if not limit.expired():
                raise
            if self.position == self.start:
                raise no_progress() from None

    async def _confirm(self, storage_keys: list[bytes]) -> None:
        """One stale replica is enough to list a deleted key, so each new name needs a read."""
        new: dict[bytes, list[bytes]] = {}
        for storage_key in storage_keys:
            if (name := self._name_of(full_key_of(storage_key))) and name not in self.found:
                new.setdefault(name, []).append(storage_key)
        flows = ((name, self._has_value(keys)) for name, keys in new.items())
        pacing = self._view._calls.pacing()
        results = await self._view._driver.run_batch(batch(flows, False, pacing))
        for error in results.failed.values():
            raise error
        self.found |= {name: keys[0] for name, keys in new.items() if results.found[name]}

    def _has_value(self, storage_keys: list[bytes]) -> Flow[bool]:
        for storage_key in storage_keys:
            op = yield from self.walk.read_key(storage_key)
            if response_of(op).values:
                return True
        return False


async def list_groups(call: Call) -> Response:
    limit = call.query.get("limit", limits.PAGE_ENTRIES)
    match = call.view._calls.prefix + call.query.get("prefix", b"")
    after = call.query.get("after", b"").decode("latin-1")
    scan = _NameScan(call, match, after, lambda full: groups.split(full).group)
    await scan.run(lambda: len(scan.found) > limit)
    page = dict(islice(scan.found.items(), limit))
    is_cut, position = len(scan.found) > limit, scan.position
    if page:
        position = _end_of_group(page[next(reversed(page))], (0, b"") if is_cut else position)
    cursor = scan.walk.cursor_at(position)
    return json_response(
        schemas.Groups([*map(key_json, page)], cursor if is_cut or not scan.complete else None)
    )


def _end_of_group(storage_key: bytes, at_least: Position) -> Position:
    sort_key = groups.split(full_key_of(storage_key)).key
    end = storage_key.removesuffix(sort_key) + sort_keys.END
    return max(at_least, (partition_of_storage_key(storage_key), end))


async def list_buckets(call: Call) -> Response:
    limit, prefix = call.query.get("limit", limits.PAGE_ENTRIES), call.query.get("prefix", b"")
    start, end, last = _segment(call.query.get("after", b""))

    def selected(name: bytes) -> bytes:
        return name if name > last and name.startswith(prefix) else b""

    scan = _NameScan(call, b"", start, lambda full: selected(groups.split(full).bucket))
    await scan.run(lambda: end is not None and scan.position >= end)
    is_first, view = scan.start == (0, b""), call.view
    configured = await view._driver.run(bucket_calls.names(view._calls)) if is_first else []
    names = nsmallest(limit + 1, {*scan.found, *filter(selected, configured)})
    reached = min(scan.position, end or scan.position)
    following: Segment | None = None
    if len(names) > limit:
        following = scan.walk.cursor_at(scan.start), reached, names[limit - 1]
    elif reached[0] < scan.walk.partitions:
        following = scan.walk.cursor_at(reached), None, b""
    cursor = (
        None if following is None else to_text(CURSOR_VERSION, msgspec.msgpack.encode(following))
    )
    return json_response(schemas.Buckets([*map(key_json, names[:limit])], cursor))


def _segment(cursor: bytes) -> Segment:
    if not cursor:
        return "", None, b""
    try:
        return msgspec.msgpack.decode(
            from_text(CURSOR_VERSION, cursor.decode(), "cursor"), type=Segment
        )
    except ValueError, msgspec.DecodeError:
        raise invalid("after must be the `next` cursor of a page of buckets") from None
