"""Validate values of the default codec, and convert them to JSON, without building them whole.

One byte of MessagePack can decode to a list of 64 bytes. `client.encoding.values` describes the
format.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import cycle, islice, repeat

import msgspec

from dynamo.client.encoding import values as codec

PIECE_BYTES = 256 << 10  # of an array or map that is decoded at once

_ERRORS = (msgspec.MsgspecError, TypeError, LookupError, ArithmeticError)  # besides ValueError

SCALAR, TEXT, EXTENSION, ARRAY, MAP = range(5)
# By first byte: the kind, the width of the length field, and the length if there is no such field.
_FORMATS = {
    **dict.fromkeys((*range(0x80), 0xC0, 0xC2, 0xC3, *range(0xE0, 0x100)), (SCALAR, 0, 0)),
    **{0x80 + n: (MAP, 0, n) for n in range(16)},
    **{0x90 + n: (ARRAY, 0, n) for n in range(16)},
    **{0xA0 + n: (TEXT, 0, n) for n in range(32)},
    **{0xC4 + n: (SCALAR, 1 << n, 0) for n in range(3)},  # bytes
    **{0xC7 + n: (EXTENSION, 1 << n, 0) for n in range(3)},
    **{0xCA + n: (SCALAR, 0, 4 << n) for n in range(2)},  # floats
    **{0xCC + n: (SCALAR, 0, 1 << n % 4) for n in range(8)},  # integers
    **{0xD4 + n: (EXTENSION, 0, 1 << n) for n in range(5)},
    **{0xD9 + n: (TEXT, 1 << n, 0) for n in range(3)},
    **{0xDC + n: (ARRAY, 2 << n, 0) for n in range(2)},
    **{0xDE + n: (MAP, 2 << n, 0) for n in range(2)},
}


def _header(data: bytes, at: int) -> tuple[int, int, int]:
    """Return an item's kind, its length in items or bytes, and the offset of its content.

    An extension's content follows its type code.
    """
    try:
        kind, width, length = _FORMATS[data[at]]
    except LookupError:
        raise ValueError(f"MessagePack data is truncated or invalid at byte {at}") from None
    at += 1
    if width:
        length = int.from_bytes(data[at : at + width])
        at += width
    return kind, length, at + (kind == EXTENSION)


def _check_end(data: bytes, end: int) -> None:
    if end != len(data):
        raise ValueError("MessagePack data is truncated or has trailing bytes")


# --- validation -----------------------------------------------------------------------------------

# What an item is to its container. A set's member or a pair's key must be hashable. So must a
# native map's key, but there an array decodes to a tuple.
VALUE, MEMBER, KEY = range(3)


def check(data: bytes, depth_max: int = codec.DEPTH_MAX) -> int:
    """Return the number of items in a value. Raises ValueError if it is invalid or too deep."""
    checker = _Checker(data, depth_max)
    try:
        end = checker.items(0, [VALUE], 0)
    except _ERRORS as error:
        raise ValueError(str(error)) from None
    _check_end(data, end)
    return checker.count


class _Checker:
    """Each method checks the data from offset `at`, and returns the offset after it."""

    def __init__(self, data: bytes, depth_max: int) -> None:
        self.count = 0
        self._data = data
        self._depth_max = depth_max

    def items(self, at: int, uses: Iterable[int], depth: int) -> int:
        if depth > self._depth_max:
            raise ValueError(f"the value is nested deeper than {self._depth_max} levels")
        data = self._data
        for use in uses:
            self.count += 1
            kind, length, start = _header(data, at)
            end = start + length
            if kind == TEXT:
                data[start:end].decode()
            elif kind == EXTENSION and data[start - 1] in codec._CONTAINERS:
                if self._extension(data[start - 1], start, use, depth + 1) != end:
                    raise ValueError(f"the extension at byte {at} has the wrong length")
            elif kind == EXTENSION:
                value = codec.decode(data[at:end])
                if use != VALUE:
                    hash(value)
            elif kind == ARRAY and use != MEMBER:
                end = self.items(start, repeat(use, length), depth + 1)
            elif kind == MAP and use == VALUE:
                pairs = islice(cycle((KEY, VALUE)), 2 * length)
                end = self.items(start, pairs, depth + 1)
            elif kind != SCALAR:
                raise ValueError("a list or dict cannot be a key or a member of a set")
            at = end
        return at

    def _extension(self, code: int, at: int, use: int, depth: int) -> int:
        if use != VALUE and code not in (codec._TUPLE, codec._FROZENSET):
            raise ValueError("a set or dict cannot be a key or a member of a set")
        if code == codec._DEFAULTDICT:
            at = self._factory(self._pair(at))
        kind, length, at = _header(self._data, at)
        if kind != ARRAY:
            raise ValueError(f"extension {code} must contain an array")
        if code not in codec._MAPPINGS:
            is_plain = code == codec._TUPLE and use == VALUE
            return self.items(at, repeat(VALUE if is_plain else MEMBER, length), depth)
        at = self.items(at, (), depth)  # an empty mapping is a level too
        for _ in range(length):
            at = self.items(self._pair(at), (MEMBER, VALUE), depth)
        return at

    def _pair(self, at: int) -> int:
        kind, length, start = _header(self._data, at)
        if (kind, length) != (ARRAY, 2):
            raise ValueError(f"expected a pair at byte {at}")
        return start

    def _factory(self, at: int) -> int:
        kind, length, start = _header(self._data, at)
        if kind != TEXT or self._data[start : start + length].decode() not in codec._FACTORIES:
            raise ValueError("the factory of a defaultdict is unknown")
        return start + length


# --- conversion -----------------------------------------------------------------------------------


def to_json(data: bytes) -> bytes:
    """Return a value as JSON. Raises ValueError if it is invalid or has no exact JSON form."""
    try:
        end, text = _large_json(data, 0) if len(data) > PIECE_BYTES else (len(data), b"")
        _check_end(data, end)
        return text or _piece_json(data)
    except _ERRORS as error:
        raise ValueError(str(error)) from None


def _large_json(data: bytes, at: int) -> tuple[int, bytes]:
    """Return an item's end, and its JSON if it is a large array or map, or else b""."""
    kind, length, at = _header(data, at)
    if kind == EXTENSION and data[at - 1] != codec._INT:
        raise ValueError("JSON does not have this type")
    if kind not in (ARRAY, MAP) or not length:
        return at + length, b""
    parts = []
    start, pending = at, 0  # the items that are not in `parts` yet
    for _ in range(length):
        item = at
        if kind == MAP:
            key_kind, size, at = _header(data, at)
            if key_kind != TEXT:
                raise ValueError("a JSON key must be text")
            at += size
        key_end = at
        at, text = _large_json(data, at)
        if text:
            if pending:
                parts.append(_items_json(kind, pending, data[start:item]))
            parts.append(_piece_json(data[item:key_end]) + b":" + text if kind == MAP else text)
            start, pending = at, 0
        elif at - start > PIECE_BYTES:
            parts.append(_items_json(kind, pending + 1, data[start:at]))
            start, pending = at, 0
        else:
            pending += 1
    if not parts:
        return at, b""
    if pending:
        parts.append(_items_json(kind, pending, data[start:at]))
    return at, (b"{%b}" if kind == MAP else b"[%b]") % b",".join(parts)


def _items_json(kind: int, count: int, items: bytes) -> bytes:
    """Convert consecutive items of an array or map, and omit the brackets."""
    short, long = (0x80, 0xDE) if kind == MAP else (0x90, 0xDC)
    if count < 16:
        header = bytes([short + count])
    elif count < 1 << 16:
        header = bytes([long]) + count.to_bytes(2)
    else:
        header = bytes([long + 1]) + count.to_bytes(4)
    return _piece_json(header + items)[1:-1]


def _piece_json(data: bytes) -> bytes:
    text = msgspec.json.encode(codec.decode(data))
    value = msgspec.json.decode(text)
    try:
        repacked = msgspec.msgpack.encode(value)
    except OverflowError:  # an integer beyond 64 bits
        repacked = codec.encode(value)
    if repacked != data:
        raise ValueError("JSON cannot represent this value exactly")
    return text


def is_text(data: bytes) -> bool:
    """Return whether the value is a `str` object."""
    return b"\xa0" <= data[:1] <= b"\xbf" or data[:1] in (b"\xd9", b"\xda", b"\xdb")


def is_bytes(data: bytes) -> bool:
    """Return whether the value is a `bytes` object."""
    return data[:1] in (b"\xc4", b"\xc5", b"\xc6")
