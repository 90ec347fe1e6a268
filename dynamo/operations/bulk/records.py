"""The lossless JSON-lines format of `dynamo export` and `dynamo import`.

    {"bucket": "shop", "key": "cart:7", "siblings": [["tea"], ["tea", "milk"]], "context": "AQ..."}

A sibling is plain JSON if importing it reproduces its exact bytes. Otherwise it is wrapped:

- {"b64": "..."} holds bytes. It is also used for keys and buckets that are not UTF-8.
- {"raw": "..."} holds the stored payload with its codec tag. It is used for datetime, Decimal,
  tuple, NaN, other codecs, and dicts that look like one of these wrappers.

Import also accepts a short form without siblings or context: {"key": "cart:7", "value": ["tea"]}.

If a value expires, "expires_ms" lists each sibling's expiry in Unix milliseconds, or 0 for never.
Import skips expired values. Write timestamps are not exported.

"identical": true marks siblings that are repeats of one plain put, and so read as one value.

A key in a group is {"group": "ada", "sort": 7}, with {"datetime": "..."} for a time.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

from dynamo.client.api.raw import Stored
from dynamo.client.calls.responses import Identical
from dynamo.client.causality.context import TOKEN_VERSION, Context, to_text
from dynamo.client.encoding.codec import AUTO, CUSTOM_TAG_MIN, PICKLE, Coder
from dynamo.client.errors import CodecError
from dynamo.client.formatting import (
    entry_text,
    escaped_json,
    key_json,
    key_text,
    value_json,
    value_text,
)
from dynamo.core.base import groups, sort_keys
from dynamo.core.base.messages import Malformed
from dynamo.core.cluster.ring import BUCKET_BYTES_MAX, full_key
from dynamo.core.values import crdt
from dynamo.operations.bulk.crdt_states import is_state

EXPIRED = "expired since it was exported"
_BAD_NAME = "a key or bucket that is neither text nor b64"
_BAD_VALUE = "a value that cannot be stored"
_TAG = bytes([AUTO])
# Python parses deeper values than every client can decode.
DEPTH_MAX = 800
_pack = msgspec.msgpack.Encoder().encode
_unpack: Callable[[bytes], Any] = msgspec.msgpack.Decoder().decode
_to_json = msgspec.json.Encoder().encode
_of_json: Callable[[Any], Any] = msgspec.json.Decoder().decode
_coder = Coder()


class BadLine(ValueError):
    """An invalid line. `reason` is a short, stable label used as a key in JSON output."""

    def __init__(self, reason: str, advice: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.advice = advice


class Record(NamedTuple):
    """A parsed line. `plain` marks the short form, which has one value and no context."""

    full: bytes
    payloads: list[bytes]
    context: bytes | None
    plain: bool
    ends_ms: dict[bytes, int]  # payload -> when it expires, by the wall clock; those that do

    @property
    def identical(self) -> bool:
        """Whether the siblings are repeats of one plain put."""
        return isinstance(self.payloads, Identical)


# --- writing ----------------------------------------------------------------------------------


def format_line(
    full: bytes,
    payloads: list[bytes],
    context: bytes,
    ends_ms: Sequence[int] = (),
    identical: bool = False,
) -> bytes:
    """The line of one key, with its newline. `ends_ms`: when each expires, 0 for never."""
    ends = b',"expires_ms":%b' % _to_json(list(ends_ms)) if any(ends_ms) else b""
    head = full[: 1 + full[0]]
    line = b'{"bucket":%b,"key":%b,"siblings":[%b],"context":"%b"%b%b}\n' % (
        _bucket_field(head if full[0] else groups.prefix_of(full)),
        _to_json(key_json(full[len(head) :]) if full[0] else key_field(full)),
        b",".join(map(_sibling, payloads)),
        to_text(TOKEN_VERSION, context).encode(),
        ends,
        b',"identical":true' if identical else b"",
    )
    return line if line.isascii() and b"\x7f" not in line else escaped_json(line.decode()).encode()


@lru_cache(maxsize=256)
def _bucket_field(head: bytes) -> bytes:
    return _to_json(key_json(groups.split(head).bucket))


def key_field(full: bytes) -> object:
    """Return the "key" field for a full key."""
    _, group, key = groups.split(full)
    if not group:
        return key_json(key)
    sort = sort_keys.decode(key)
    field = {"datetime": sort.isoformat()} if isinstance(sort, datetime) else value_json(sort)
    return {"group": key_json(group), "sort": field}


def key_label(full: bytes) -> str:
    """Format a full key for a message, without its bucket."""
    _, group, key = groups.split(full)
    return entry_text(group, sort_keys.decode(key)) if group else key_text(key)


def _wrapped(what: bytes, raw: bytes) -> bytes:
    return b'{"%b":"%b"}' % (what, b64encode(raw))


def _sibling(payload: bytes) -> bytes:
    """A payload as plain JSON where that is exact, else wrapped."""
    if payload[:1] != _TAG:
        return _wrapped(b"raw", payload)
    try:
        # Test the round trip, because a codec can write any bytes.
        value = _unpack(payload[1:])
        text = _wrapped(b"b64", value) if type(value) is bytes else _to_json(value)
        if _payload(_of_json(text)) == payload:
            return text
    except ValueError, TypeError, OverflowError, RecursionError, msgspec.MsgspecError:
        pass
    return _wrapped(b"raw", payload)


# --- parsing ----------------------------------------------------------------------------------


def parse_line(line: bytes, bucket: bytes) -> Record:
    """Parse a line, with `bucket` as the default bucket. Raises BadLine."""
    try:
        fields = _of_json(line)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        raise BadLine("not JSON") from None
    return parse_record(fields, bucket)


def parse_record(fields: Any, bucket: bytes, literal: bool = False) -> Record:
    """Interpret a decoded line. With `literal`, wrappers are ordinary values. Raises BadLine."""
    full = parse_full_key(fields, bucket)
    if "value" in fields and "siblings" not in fields and "expires_ms" not in fields:
        value = fields["value"]  # the short form without an expiry, which most files have
        payload = _unwrapped(value, False) if is_wrapper(value) and not literal else packed(value)
        return Record(full, [payload], None, True, {})
    values = parse_values(fields, literal)
    payloads = [value.payload for value in values]
    # Equal siblings get the latest of their expiry times.
    ends = {x: end for x, end in sorted(values) if end and (x, 0) not in values}
    if fields.get("siblings") is None:
        return Record(full, payloads, None, True, ends)
    if fields.get("identical") is True:
        payloads = Identical(payloads)
    return Record(full, payloads, _context(fields.get("context")), False, ends)


def parse_values(fields: dict[str, Any], literal: bool = False) -> list[Stored]:
    """Return the payloads of a decoded line with their expiry times. Raises BadLine."""
    values = fields.get("siblings")
    exported = values is not None and "context" in fields
    if values is None:
        values = [fields["value"]] if "value" in fields else []
    if type(values) is not list:
        raise BadLine("not a record", '"siblings" must be a list')
    if not values:
        raise BadLine(
            "no value", "name the value field with --value, or use --key for whole records"
        )
    payloads = [
        (_unwrapped if is_wrapper(value) and not literal else packed)(value, exported)
        for value in values
    ]
    if not (ends := fields.get("expires_ms")):
        return [Stored(payload) for payload in payloads]
    fits = type(ends) is list and len(ends) == len(values)
    if not fits or not all(type(end) is int and 0 <= end < 1 << 63 for end in ends):
        raise BadLine("expires_ms that does not fit the values")
    return list(map(Stored, payloads, ends, strict=False))


def parse_full_key(fields: Any, bucket: bytes) -> bytes:
    """Return the full key of a decoded line. Raises BadLine."""
    if type(fields) is not dict:
        raise BadLine("not a record")
    if "key" not in fields:
        raise BadLine("no key")
    if (named := fields.get("bucket")) is not None:
        bucket = parse_name(named)
    if not 1 <= len(bucket) <= BUCKET_BYTES_MAX:
        raise BadLine(f"a bucket name that has not 1 to {BUCKET_BYTES_MAX} bytes")
    key = fields["key"]
    if type(key) is dict and key.keys() == {"group", "sort"}:
        return grouped_key(bucket, parse_name(key["group"]), key["sort"])
    if not (raw := parse_name(key)):
        raise BadLine("an empty key")
    return full_key(bucket, raw)


def grouped_key(bucket: bytes, group: bytes, sort: Any) -> bytes:
    """Return the full key for a sort key in a group. Raises BadLine."""
    try:
        if not 1 <= len(group) <= groups.GROUP_BYTES_MAX:
            raise ValueError(f"a group name must have 1 to {groups.GROUP_BYTES_MAX} bytes")
        if type(sort) is dict:
            sort = (
                datetime.fromisoformat(sort["datetime"]) if "datetime" in sort else parse_name(sort)
            )
        return groups.prefix(bucket, group) + sort_keys.encode(sort)
    except (TypeError, ValueError) as error:
        raise BadLine("an invalid group or sort key", str(error)) from None


def parse_name(name: Any) -> bytes:
    """Return a key or bucket name given as text, bytes or {"b64": ...}. Raises BadLine."""
    if isinstance(name, bytes):
        return name
    try:
        return name.encode() if isinstance(name, str) else b64decode(name["b64"], validate=True)
    except TypeError, KeyError, ValueError:
        raise BadLine(_BAD_NAME, "for numeric keys, use --key key --value value") from None


def _context(token: object) -> bytes | None:
    try:
        return None if token is None else bytes(Context.from_token(str(token)))
    except ValueError:
        raise BadLine("a damaged context") from None


def is_wrapper(value: object) -> bool:
    """Whether a decoded value has the form {"b64": "..."} or {"raw": "..."}."""
    return (
        type(value) is dict and len(value) == 1 and type(value.get("b64", value.get("raw"))) is str
    )


def _unwrapped(wrapper: dict[str, str], exported: bool) -> bytes:
    """Return a wrapper's payload. Only an export may hold one that no codec can decode."""
    try:
        payload = _payload(wrapper)
        if not exported and payload[0] != PICKLE and payload[0] < CUSTOM_TAG_MIN:
            _coder.decode("", payload)
    except ValueError:
        raise BadLine(
            _BAD_VALUE,
            f"{value_text(wrapper, 40)} looks like an export wrapper but cannot be decoded; "
            "to store it as it is written, use --literal",
        ) from None
    if is_state(payload):
        with suppress(Malformed):
            return crdt.encode(crdt.decode(payload))  # nodes require sorted elements
    return payload


def _payload(value: Any) -> bytes:
    """Return the payload that a decoded sibling stands for."""
    if not is_wrapper(value):
        return packed(value, exported=True)
    if "b64" in value:
        return _TAG + _pack(b64decode(value["b64"], validate=True))
    if not (raw := b64decode(value["raw"], validate=True)):
        raise ValueError("a payload has at least its codec tag")
    return raw


def packed(value: object, exported: bool = False) -> bytes:
    """A faster `encoded` for a value that was decoded from JSON. Raises BadLine.

    An exported value was already stored once, so its depth is not limited.
    """
    try:
        payload = _TAG + _pack(value)
    except OverflowError, RecursionError:  # integers beyond 64 bits need an extension type
        return encoded(value)
    # Each level of nesting takes at least one byte.
    if not exported and len(payload) > DEPTH_MAX and _depth(value) > DEPTH_MAX:
        raise BadLine(_BAD_VALUE, f"nested deeper than {DEPTH_MAX} levels")
    return payload


def _depth(value: Any) -> int:
    """Return the number of nested levels of lists and dictionaries."""
    depth, level = 0, [value]
    while containers := [item for item in level if type(item) in (list, dict)]:
        depth, level = depth + 1, []
        for container in containers:
            level += container.values() if type(container) is dict else container
    return depth


def encoded(value: object) -> bytes:
    """Return the payload of a value in the default codec. Raises BadLine."""
    try:
        return _coder.encode("", value)
    except CodecError as error:
        raise BadLine(_BAD_VALUE, str(error.__cause__)) from None
