"""List a bucket, or read and watch a range of a group, one page at a time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from hashlib import blake2b
from typing import Any

from msgspec import UNSET, UnsetType
from msgspec.structs import replace
from starlette.responses import Response

from dynamo.client import key_types
from dynamo.client.calls.ranges import encoded, span_of
from dynamo.client.calls.results import Entry
from dynamo.client.causality.context import from_text, to_text
from dynamo.core.base import sort_keys
from dynamo.core.base.messages import Span
from dynamo.core.base.sort_keys import SortKey
from dynamo.frontends.asgi.responses import HttpError, json_response
from dynamo.frontends.gateway import limits, schemas, values
from dynamo.frontends.gateway.call import Call
from dynamo.frontends.gateway.offload import convert
from dynamo.frontends.gateway.parameters import invalid
from dynamo.frontends.gateway.waiting import Changed, conditional_get

CURSOR_VERSION = 64  # distinct from the tokens of contexts and sessions
RECHECK_S = 0.5


class EntryPage:
    """Entries up to the request's `limit` or the size limit."""

    exists, conflict = True, False

    def __init__(self, call: Call) -> None:
        self.entries: list[schemas.Entry] = []
        self.etags: dict[SortKey, str] = {}
        self.last: SortKey | None = None  # the last key, if the page is full
        self.limit: int = call.query.get("limit", limits.PAGE_ENTRIES)
        self.warning: str | UnsetType = UNSET
        self._with_values = call.query.get("values", True)

    async def fill(self, entries: AsyncIterator[Entry[bytes]]) -> None:
        size = 0
        async for entry in entries:
            describe = partial(values.entry_json, entry, self._with_values)
            shown = entry.siblings if self._with_values else ()
            self.entries.append(await convert(shown, describe))
            self.etags[entry.key] = entry.etag
            size += sum(map(len, shown))
            if len(self.entries) == self.limit or size >= limits.RESPONSE_BYTES_MAX:
                self.last = entry.key
                return

    @property
    def etag(self) -> str:
        return blake2b(repr(self.etags).encode(), digest_size=16).hexdigest()

    def response(self, cursor: str | None) -> Response:
        return json_response(schemas.Page(entries=self.entries, next=cursor, warning=self.warning))


async def scan(call: Call) -> Response:
    """List a bucket. A slow scan returns a short page, because the caller can resume it."""
    page, after = EntryPage(call), call.query.get("after", b"").decode("latin-1")
    entries = call.view.scan(call.text("prefix"), after=after)
    began = entries.cursor
    try:
        async with asyncio.timeout(limits.WORK_S_MAX) as limit:
            await page.fill(entries)
    except TimeoutError:
        if not limit.expired():
            raise
        if entries.cursor == began:
            raise no_progress() from None
    return page.response(None if entries.complete else entries.cursor)


def no_progress() -> HttpError:
    message = f"the scan made no progress in {limits.WORK_S_MAX} seconds"
    return HttpError(503, message, error="ScanUnavailable")


async def range_(call: Call) -> Response:
    selection = _Range(call)
    return await conditional_get(call, selection.read, selection.watch, selection.respond)


class _Range:
    """The part of a group that a request selects."""

    def __init__(self, call: Call) -> None:
        self._call = call
        # A cursor is a key and the tag of its ring. Up to 0.10.0, it had no tag.
        after, _, self._cursor_tag = call.query.get("after", b"").partition(b".")
        self._bounds: dict[str, Any] = {
            **{name: call.key(name) for name in ("start", "stop") if name in call.query},
            "prefix": call.text("prefix"),
            "after": _cursor_key(after),
            "reverse": call.query.get("reverse", False),
        }
        self._span = span_of(**self._bounds)

    async def read(self) -> EntryPage:
        page = EntryPage(self._call)
        await page.fill(self._call.view.range(**self._bounds, limit=page.limit))
        if self._cursor_tag not in (b"", self._ring_tag().encode()):
            raise invalid("after is a cursor for another ring: restart the listing without it")
        page.warning = await self._type_warning()
        return page

    async def respond(self, page: EntryPage) -> Response:
        if page.last is None:
            return page.response(None)
        return page.response(f"{to_text(CURSOR_VERSION, encoded(page.last))}.{self._ring_tag()}")

    def _ring_tag(self) -> str:
        """Return the cluster tag, which the client knows once it has read a page."""
        engine = self._call.view._driver.engine  # a fake client has none
        return "" if engine is None else str(engine.tag.hex())

    async def _type_warning(self) -> str | UnsetType:
        """Warn of text such as `start=3` in a group with integer or datetime keys."""
        bounds = [self._bounds.get(name, "") for name in ("start", "stop", "prefix")]
        if self._call.query.get("key_type") != "text" and any(
            map(key_types.resembles_number, bounds)
        ):
            async for entry in self._call.view.range(stop="", limit=1):  # text sorts last
                name = key_types.NAMES[key_types.type_of(entry.key)]
                return (
                    f"a bound is read as text, but the group has {name} keys: use start and stop "
                    f"with key_type={name}; a prefix selects only text keys"
                )
        return UNSET

    async def watch(self, page: EntryPage, changed: Changed) -> EntryPage:
        while not changed(page):
            page = await self._next(page)
        return page

    async def _next(self, known: EntryPage) -> EntryPage:
        """Watch the keys that a page spans, and reread it when they differ from it.

        The watch starts after the page was read, so it never reports a key that was deleted in
        between. The page is therefore also reread periodically until the two agree.
        """
        states, now = self._call.view.watch(), asyncio.get_running_loop().time
        states._watcher.span = self._span_of(known)
        seen: dict[SortKey, str] = {}
        agreed, due = False, now() + RECHECK_S
        while True:
            agreed = agreed or seen == known.etags
            entry = await states.poll(None if agreed else max(due - now(), 0.001))
            reread = not agreed and now() >= due
            if entry is not None:
                seen.pop(entry.key, None)
                seen |= {entry.key: entry.etag} if entry.exists else {}
                reread |= seen.get(entry.key) != known.etags.get(entry.key)
            if reread:
                if (page := await self.read()).etags != known.etags:
                    return page
                agreed, due = False, now() + RECHECK_S

    def _span_of(self, page: EntryPage) -> Span:
        """Return the selected keys, without those beyond a full page."""
        if page.last is None:
            return self._span
        if self._span.reverse:
            return replace(self._span, low=encoded(page.last))
        return replace(self._span, high=encoded(page.last) + b"\0")


def _cursor_key(cursor: bytes) -> SortKey | None:
    if not cursor:
        return None
    try:
        raw = from_text(CURSOR_VERSION, cursor.decode(), "cursor")
    except ValueError:
        raw = b""
    if not sort_keys.is_valid(raw):
        raise invalid("after must be the `next` cursor of a page of this group")
    return sort_keys.decode(raw)
