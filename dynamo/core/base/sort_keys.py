"""Encodes a group's sort keys so that byte order is their natural order.

    integer    0x01 | value + 2**63, 9 bytes, big-endian
    datetime   0x02 | microseconds since 1970 UTC + 2**63, 9 bytes, big-endian
    text       0x03 | UTF-8 or raw bytes

As with plain keys, a str and its UTF-8 bytes are the same key.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Final, Protocol, runtime_checkable

import msgspec

INTEGER: Final = b"\x01"
DATETIME: Final = b"\x02"
TEXT: Final = b"\x03"
END: Final = b"\xff"  # sorts after every key

INTEGER_MIN: Final = -(2**63)
INTEGER_MAX: Final = 2**64 - 1
_WIDTH: Final = 9
_MICROSECONDS = range(-62_135_596_800 * 10**6, 253_402_300_800 * 10**6)  # years 1 to 9999
_EPOCH = msgspec.msgpack.decode(b"\xd6\xff\0\0\0\0")  # a datetime: msgpack's timestamp 0


@runtime_checkable
class Datetime(Protocol):
    """A `datetime.datetime` as a value. The core does not import the class, which has a clock."""

    def utcoffset(self) -> timedelta | None: ...

    def timestamp(self) -> float: ...

    def isoformat(self) -> str: ...


SortKey = str | bytes | int | Datetime


def encode(key: SortKey) -> bytes:
    """Encode a sort key. Raises TypeError for an unsupported type, or else ValueError."""
    if isinstance(key, str | bytes):
        if not key:
            raise ValueError("the key must not be empty")
        return TEXT + (key.encode() if isinstance(key, str) else key)
    if isinstance(key, int) and not isinstance(key, bool):
        if not INTEGER_MIN <= key <= INTEGER_MAX:
            raise ValueError("an integer sort key must be between -2**63 and 2**64 - 1")
        return INTEGER + (key - INTEGER_MIN).to_bytes(_WIDTH, "big")
    if not isinstance(key, Datetime):
        raise TypeError(
            f"sort keys must be str, bytes, int or datetime, not {type(key).__name__}: {key!r:.40}"
        )
    if key.utcoffset() is None:
        raise ValueError(
            f"the sort key {key.isoformat()} has no time zone: use datetime.now(UTC), "
            "or .replace(tzinfo=UTC)"
        )
    microseconds, rest = divmod(key - _EPOCH, timedelta(microseconds=1))
    if rest or int(microseconds) not in _MICROSECONDS:
        raise ValueError("a datetime sort key needs whole microseconds and a year up to 9999 UTC")
    return DATETIME + (int(microseconds) - INTEGER_MIN).to_bytes(_WIDTH, "big")


def decode(raw: bytes) -> SortKey:
    """Decode a valid sort key. Datetimes are in UTC, and valid UTF-8 becomes str."""
    if raw[:1] == INTEGER:
        return _number(raw)
    if raw[:1] == DATETIME:
        moment: Datetime = _EPOCH + timedelta(microseconds=_number(raw))
        return moment
    return text(raw[1:])


def text(raw: bytes) -> str | bytes:
    """Return `raw` as str if it is valid UTF-8."""
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return raw


def is_valid(raw: bytes) -> bool:
    """Return whether `encode` can produce these bytes."""
    if raw[:1] == TEXT:
        return len(raw) > 1
    if len(raw) != 1 + _WIDTH:
        return False
    if raw[:1] == INTEGER:
        return _number(raw) <= INTEGER_MAX
    return raw[:1] == DATETIME and _number(raw) in _MICROSECONDS


def after_prefix(raw: bytes) -> bytes:
    """Return the lowest bytes that sort after every key starting with the encoded key `raw`."""
    head = raw.rstrip(b"\xff")
    return head[:-1] + bytes([head[-1] + 1])


def _number(raw: bytes) -> int:
    return int.from_bytes(raw[1:], "big") + INTEGER_MIN
