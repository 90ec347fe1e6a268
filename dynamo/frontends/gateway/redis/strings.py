"""Converts between stored payloads and Redis strings, and parses the numbers in strings.

A string is stored as bytes. Text from other clients is served in UTF-8, and their other values as
JSON if they have an exact JSON form and are small enough to convert in the event loop. The rest,
such as CRDTs and pickles, are not strings.
"""

from __future__ import annotations

import math
import re
from decimal import Context, Decimal

from dynamo.client.encoding import codec
from dynamo.frontends.gateway import limits, messagepack, values
from dynamo.frontends.gateway.redis.replies import ReplyError, wrong_type

INTEGER_MIN, INTEGER_MAX = -(1 << 63), (1 << 63) - 1
_INTEGER = re.compile(rb"0|-?[1-9]\d{0,18}")
_FLOAT = re.compile(rb"[-+]?(\d{1,400}(\.\d{0,400})?|\.\d{1,400})([eE][-+]?\d{1,3})?")
_INFINITY = re.compile(rb"[-+]?inf(inity)?", re.IGNORECASE)
_EXACT = Context(prec=4_000)  # enough for the sum of any two matches of _FLOAT
_RAW, _AUTO = bytes([codec.RAW]), bytes([codec.AUTO])


def to_payload(string: bytes) -> bytes:
    return _RAW + string


def from_payload(payload: bytes) -> bytes | None:
    """Return the string that a payload holds, or None if it holds another type."""
    if payload.startswith(_RAW):
        return payload[1:]
    head = payload[1:2]
    if payload.startswith(_AUTO) and messagepack.is_text(head):
        try:
            text: str = values.CODER.decode("", payload)
            return text.encode()
        except ValueError:
            return None
    is_structured = payload.startswith(_AUTO) and not messagepack.is_bytes(head)
    if is_structured and len(payload) > limits.CONVERTED_BYTES_MAX:
        return None
    media, body = values.to_body(payload)
    return None if media == values.STORED else body


def required(payload: bytes) -> bytes:
    """Like `from_payload`, but raise WRONGTYPE for another type."""
    string = from_payload(payload)
    if string is None:
        raise wrong_type()
    return string


def number_like(payload: bytes, number: bytes) -> bytes:
    """Return the payload for a number that replaces another. Python clients get the same type."""
    if not payload.startswith(_AUTO):
        return payload[:1] + number
    old = values.CODER.decode("", payload)
    if isinstance(old, int | float):
        return values.CODER.encode("", float(number) if b"." in number else int(number))
    return values.CODER.encode("", number.decode() if isinstance(old, str) else number)


def integer(string: bytes) -> int:
    """Parse a signed 64-bit integer, which must be in its shortest form."""
    if not _INTEGER.fullmatch(string) or not INTEGER_MIN <= int(string) <= INTEGER_MAX:
        raise ReplyError("value is not an integer or out of range")
    return int(string)


def add_integers(string: bytes, delta: int) -> int:
    total = integer(string) + delta
    if not INTEGER_MIN <= total <= INTEGER_MAX:
        raise ReplyError("increment or decrement would overflow")
    return total


def add_floats(*terms: bytes) -> bytes:
    """Return the sum of two decimal numbers, rounded to 17 places and without trailing zeros."""
    if not all(_FLOAT.fullmatch(term) or _INFINITY.fullmatch(term) for term in terms):
        raise ReplyError("value is not a valid float")
    first, second = (Decimal(term.decode()) for term in terms)
    total = _EXACT.add(first, second) if first.is_finite() and second.is_finite() else None
    if total is None or math.isinf(total):  # Python clients may read it as a float
        raise ReplyError("increment would produce NaN or Infinity")
    return f"{total:z.17f}".rstrip("0").rstrip(".").encode()
