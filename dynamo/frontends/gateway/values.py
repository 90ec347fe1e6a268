"""Convert between stored payloads and HTTP bodies or JSON fields.

A payload is a codec tag followed by the encoded value (see `client.encoding.codec`). It is served
as JSON, text or bytes only if writing that back stores an equal value. Any other payload is served
whole, with its tag, so that a read and a write never turn a set into a list.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from dynamo.client.calls.results import Entry
from dynamo.client.encoding import codec, json_text
from dynamo.client.formatting import key_json, value_json
from dynamo.frontends.asgi.responses import HttpError
from dynamo.frontends.gateway import fields, limits, messagepack, schemas

JSON, TEXT, BYTES = "application/json", "text/plain", "application/octet-stream"
STORED = "application/vnd.dynamo.stored"
MEDIA_TYPES = {codec.JSON: JSON, codec.UTF8: TEXT, codec.RAW: BYTES}
TAGS = {media: tag for tag, media in MEDIA_TYPES.items()}
FORMS = ("application/x-www-form-urlencoded", "multipart/form-data")
CODER = codec.Coder()  # decodes the built-in codecs, but never pickle


# --- requests -------------------------------------------------------------------------------------


def parse_json[T](data: bytes, kind: type[T] | Any = Any) -> T:
    """Decode and validate a request's JSON."""
    try:
        value: T = msgspec.json.decode(data, type=kind)
    except RecursionError:
        raise HttpError(400, json_text.TOO_DEEP, error="InvalidBody") from None
    except (msgspec.DecodeError, ValueError) as error:
        raise HttpError(400, f"invalid body: {error!s:.300}", error="InvalidBody") from None
    return value


def media_type(content_type: str) -> str:
    """Return JSON, TEXT, BYTES or STORED for a request's Content-Type."""
    given = {*fields.members(content_type)} or {""}
    if len(given) > 1:  # a proxy or library has joined repeated headers
        raise fields.invalid(f"Content-Type must be one media type, not {content_type!r:.60}")
    kind, parameters = fields.media(given.pop())
    if kind in FORMS:
        message = f"forms are not supported: set Content-Type to {JSON}, {TEXT} or {BYTES}"
        raise HttpError(415, message)
    if kind == JSON or kind.endswith("+json"):
        return JSON
    if not kind.startswith("text/"):
        return STORED if kind == STORED else BYTES
    if parameters.get("charset", "utf-8") not in ("utf-8", "utf8", "us-ascii"):
        raise HttpError(415, f"text must be UTF-8: convert it, or send it as {BYTES}")
    return TEXT


def from_body(media: str, body: bytes) -> bytes:
    """Return the payload that stores a body. Python clients must be able to decode it."""
    payload = body if media == STORED else b"%c%b" % (TAGS[media], body)
    tag = payload[0] if payload else 0
    if tag in (codec.PICKLE, codec.CONVERGENT):
        message = "pickles and CRDT states cannot be written over HTTP"
        raise HttpError(400, message, error="InvalidBody")
    try:
        if tag == codec.JSON:
            json_text.check(payload[1:])
        elif tag == codec.AUTO:
            messagepack.check(payload[1:])
        elif tag < codec.CUSTOM_TAG_MIN:
            CODER.decode("", payload)
    except (msgspec.DecodeError, ValueError) as error:  # including CodecError
        message = f"invalid {media} body: {error.__cause__ or error!s:.300}"
        raise HttpError(400, message, error="InvalidBody") from None
    return payload


def from_fields(operation: schemas.Operation) -> bytes | None:
    """Return the payload that the fields of a batch operation describe, or None without any."""
    forms: dict[str, Any] = {
        JSON: operation.value,
        TEXT: operation.text,
        BYTES: operation.b64,
        STORED: operation.stored,
    }
    given = [(media, data) for media, data in forms.items() if data is not UNSET]
    if len(given) > 1:
        raise HttpError(400, "give only one of value, text, b64 and stored", error="InvalidBody")
    if not given:
        return None
    media, data = given[0]
    if media == JSON:
        return b"%c%b" % (codec.JSON, json_text.compact(from_body(JSON, bytes(data))[1:]))
    return from_body(media, data.encode() if media == TEXT else data)


# --- responses ------------------------------------------------------------------------------------


def to_body(payload: bytes, accept: str = "") -> tuple[str, bytes]:
    """Return the media type and body for a payload. A CRDT is JSON if `accept` prefers that."""
    tag, data = payload[0] if payload else 0, payload[1:]
    if tag in MEDIA_TYPES:
        return MEDIA_TYPES[tag], data
    if tag == codec.AUTO:
        with suppress(ValueError, RecursionError):
            if messagepack.is_bytes(data):
                return BYTES, CODER.decode("", payload)
            return JSON, messagepack.to_json(data)
    as_json = tag == codec.CONVERGENT and fields.weight(accept, JSON) > fields.weight(
        accept, STORED
    )
    preview = _preview(payload) if as_json else UNSET
    return (STORED, payload) if preview is UNSET else (JSON, bytes(preview))


def _sibling(payload: bytes, written_at: float) -> schemas.Sibling:
    media, data = to_body(payload)
    with suppress(msgspec.DecodeError, ValueError, RecursionError):
        if media == JSON:  # validated, because it becomes part of a larger document
            raw = msgspec.json.decode(data.decode(), type=msgspec.Raw)
            return schemas.Sibling(value=raw, written_at=written_at)
        if media == TEXT:
            return schemas.Sibling(text=data.decode(), written_at=written_at)
        if media == BYTES:
            return schemas.Sibling(b64=data, written_at=written_at)
    return schemas.Sibling(stored=payload, preview=_preview(payload), written_at=written_at)


def _preview(payload: bytes) -> msgspec.Raw | UnsetType:
    """Approximate a value in JSON, unless it is invalid or has too many items to build."""
    with suppress(ValueError, RecursionError):
        is_large = len(payload) > limits.PREVIEW_ITEMS_MAX and payload[0] == codec.AUTO
        if is_large and messagepack.check(payload[1:], sys.maxsize) > limits.PREVIEW_ITEMS_MAX:
            return UNSET
        return msgspec.Raw(msgspec.json.encode(value_json(CODER.decode("", payload))))
    return UNSET


def entry_json(entry: Entry[bytes], with_values: bool = True) -> schemas.Entry:
    """Describe a key's state. Identical plain puts count as one sibling, as in the client."""
    payloads = entry.siblings if entry.conflict else entry.siblings[:1]
    return schemas.Entry(
        key=key_json(entry.key),
        group=UNSET if entry.group is None else key_json(entry.group),
        siblings=[*map(_sibling, payloads, entry.stamps, strict=False)] if with_values else UNSET,
        context=entry.context.to_token(),
        etag=f'"{entry.etag}"',
        expires_at=entry.expires_at,
    )
