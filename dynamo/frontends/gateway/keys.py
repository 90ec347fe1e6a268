"""Get, put and delete for one key."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import msgspec
from starlette.responses import Response

from dynamo.client.api.aio import AsyncBucket
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.calls.operations import put_keeping_expiry
from dynamo.client.calls.responses import with_degraded
from dynamo.client.calls.results import Entry, Written, etag_of
from dynamo.client.causality.context import AUTO, Auto, Context
from dynamo.client.deadlines import deadline
from dynamo.client.errors import PreconditionFailed
from dynamo.client.key_types import resembles_number
from dynamo.core.base.sort_keys import SortKey
from dynamo.frontends.asgi.responses import HttpError, json_response
from dynamo.frontends.gateway import conditions, fields, values
from dynamo.frontends.gateway.call import Call
from dynamo.frontends.gateway.conditions import ANY, Conditions
from dynamo.frontends.gateway.offload import convert
from dynamo.frontends.gateway.waiting import Changed, conditional_get

ABSENT = etag_of(b"", [])  # the etag of every key without a value
DEGRADED_POLL_S = 1.0


# --- reads ----------------------------------------------------------------------------------------


async def get(call: Call) -> Response:
    if call.query.get("format") == "entry":
        return await read(call, lambda entry: json_response(values.entry_json(entry)))
    response = await read(call, lambda entry: _value(entry, call.header(b"accept") or ""))
    response.raw_headers.append((b"vary", b"Accept"))
    return response


async def read(call: Call, respond: Callable[[Entry[bytes]], Response]) -> Response:
    """Read or watch the request's key, and add its metadata to the response."""
    key = call.key()
    view = call.view if call.header(b"if-match") is None else _strict(call.view)

    async def current() -> Entry[bytes]:
        entry = await view.read(key)
        call.degraded = entry.degraded
        return entry

    async def watch(known: Entry[bytes], changed: Changed) -> Entry[bytes]:
        while call.degraded:  # the client's watch needs a quorum
            await asyncio.sleep(DEGRADED_POLL_S)
            if changed(known := await current()):
                return known
        states = call.view.watch(key, after=known)
        while not changed(entry := await anext(states)):
            pass
        return entry

    async def with_metadata(entry: Entry[bytes]) -> Response:
        response = await convert(entry.siblings, partial(respond, entry))
        response.raw_headers.append((b"dynamo-context", entry.context.to_token().encode()))
        if entry.expires_at is not None:
            response.raw_headers.append((b"dynamo-expires-at", b"%.3f" % entry.expires_at))
        return response

    return await conditional_get(call, current, watch, with_metadata)


def _strict(view: AsyncBucket[bytes]) -> AsyncBucket[bytes]:
    """Return a view for checking conditions, which need a quorum."""
    return view.with_options(always_available=False) if view._calls.availability else view


def _value(entry: Entry[bytes], accept: str) -> Response:
    if not entry.exists:
        message = f"{entry.key!r} has no value"
        if entry.group is not None and resembles_number(entry.key):
            message += ". For a key that is not text, add key_type=integer or key_type=datetime"
        return HttpError(404, message, error="KeyMissing").response()
    if entry.conflict:
        message = (
            f"{entry.key!r} has {len(entry.siblings)} concurrent values. To replace them, send "
            "this response's Dynamo-Context header with a PUT"
        )
        if len(set(entry.siblings)) == 1:
            message += (
                ". They are equal. For a cache, use a separate bucket with last write wins: "
                "`dynamo bucket set NAME --conflicts newest`"
            )
        state = msgspec.structs.asdict(values.entry_json(entry))
        details = {name: value for name, value in state.items() if value is not msgspec.UNSET}
        return HttpError(409, message, error="ConflictError", details=details).response()
    media, body = values.to_body(entry.siblings[0], accept)
    return Response(body, media_type=media)


# --- writes ---------------------------------------------------------------------------------------


class Write(NamedTuple):
    """A put, or a delete if `payload` is None."""

    key: SortKey
    payload: bytes | None
    context: Context | Auto
    required: Conditions
    ttl: float | None
    keep_ttl: bool = False

    async def apply(self, view: AsyncBucket[bytes]) -> Written:
        """Write, replacing the version that met the conditions, or else what `context` covers."""
        match, none_match = self.required
        if match is None and none_match is None:
            return await self._send(view, self.context, None)
        try:
            if match is None and none_match == (ANY,):
                return await self._send(view, AUTO, ABSENT)
            if none_match is None and match and len(match) == 1 and match[0].startswith('"'):
                return await self._send(view, AUTO, match[0].strip('"'))
        except PreconditionFailed:
            raise conditions.failed(view._calls.has_switched_ring(), self.required) from None
        with deadline(view._calls.options.timeout_ms / 1000):
            return await self._apply_to_any_match(_strict(view))

    async def _apply_to_any_match(self, view: AsyncBucket[bytes]) -> Written:
        """Several versions meet the conditions, so losing a race is a reason to check again."""
        while True:
            entry = await view.read(self.key)
            state = entry.etag, entry.exists
            if not (self.required.is_match(*state) and self.required.is_none_match(*state)):
                raise conditions.failed(view._calls.has_switched_ring(), self.required)
            try:
                return await self._send(view, AUTO, entry.etag)
            except PreconditionFailed:
                continue

    async def _send(
        self, view: AsyncBucket[bytes], context: Context | Auto, etag: str | None
    ) -> Written:
        if self.payload is None:
            return await view.delete(self.key, context=context, if_match=etag)
        if self.keep_ttl:
            options = WriteArgs(ttl=self.ttl)
            flow = put_keeping_expiry(view._calls, self.key, self.payload, context, options, etag)
            written: Written
            written, degraded = await view._driver.run(with_degraded(flow))
            written.degraded = degraded  # also if only the expiry was read without a quorum
            return written
        return await view.put(self.key, self.payload, context=context, if_match=etag, ttl=self.ttl)


def parse_context(token: str | None) -> Context | Auto:
    try:
        return AUTO if token is None else Context.from_token(token)
    except ValueError as error:
        raise HttpError(400, str(error), error="BadContext") from None


async def put(call: Call) -> Response:
    if b"content-range" in call.headers:
        message = "partial writes are not supported: send the whole value without Content-Range"
        raise fields.invalid(message)
    media, body = call.media_type(), await call.body()
    return await _write(call, await convert([body], partial(values.from_body, media, body)))


async def delete(call: Call) -> Response:
    return await _write(call, None)


async def _write(call: Call, payload: bytes | None) -> Response:
    context = parse_context(call.header(b"dynamo-context"))
    ttl, keep_ttl = call.query.get("ttl"), call.query.get("keep_ttl", False)
    write = Write(call.key(), payload, context, call.conditions(), ttl, keep_ttl)
    written = await write.apply(call.view)
    call.degraded = written.degraded
    if written.context is None:
        return Response(None, 204, {"Dynamo-Siblings": str(len(written.siblings))})
    headers = {"Dynamo-Context": written.context.to_token(), "ETag": f'"{written.etag}"'}
    return Response(None, 204, headers)
