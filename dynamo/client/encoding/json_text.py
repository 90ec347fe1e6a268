"""Validate JSON without building its values, which can take 50 times the memory of the text."""

from __future__ import annotations

import re

import msgspec

from dynamo.client.encoding.values import DEPTH_MAX

CHUNK_BYTES = 64 << 10
TOO_DEEP = f"the JSON is nested deeper than {DEPTH_MAX} levels"

_AS_ARRAYS = bytes.maketrans(b"{}", b"[]")
_NOT_STRUCTURE = bytes(set(range(256)) - set(b'[{]}"'))
# Every number that might be out of range has 200 digits, or an exponent of three digits.
_LARGE_NUMBER = re.compile(rb"(?<![-\d.])-?(?=\d{200}|[\d.]++[eE]\+?\d{3})[-+\d.eE]+")


def check(text: bytes) -> None:
    """Raise ValueError unless a Python client can decode the text and write the value back."""
    try:
        msgspec.json.decode(text, type=msgspec.Raw)  # checks only the syntax
    except RecursionError:
        raise ValueError(TOO_DEEP) from None
    if not text.isascii():
        text.decode()
    check_depth(text)
    bare, start = without_strings(text), 0
    while start < len(bare):  # in pieces that end at a comma, so that other threads can run
        end = bare.find(b",", start + CHUNK_BYTES) + 1 or len(bare)
        for number in _LARGE_NUMBER.finditer(bare, start, end):
            msgspec.json.decode(number[0])
        start = end


def check_depth(text: bytes) -> None:
    """Raise ValueError if valid JSON is nested deeper than DEPTH_MAX."""
    if len(text) <= 2 * DEPTH_MAX:
        return
    structure = _without_escapes(text).translate(_AS_ARRAYS, _NOT_STRUCTURE)
    brackets = without_strings(structure.replace(b'""', b""))
    for _ in range(DEPTH_MAX):
        if not (brackets := brackets.replace(b"[]", b"")):  # removes the innermost level
            return
    raise ValueError(TOO_DEEP)


def compact(text: bytes) -> bytes:
    """Remove the whitespace from valid JSON. If it has few items, also normalize its escapes."""
    if without_strings(text).translate(None, b" \t\r\n")[CHUNK_BYTES:]:
        return msgspec.json.format(text, indent=-1)
    return msgspec.json.encode(msgspec.json.decode(text))


def without_strings(text: bytes) -> bytes:
    """Return the punctuation, numbers and literals of JSON text."""
    text = _without_escapes(text)
    kept, in_string = [], 0
    for start in range(0, len(text), CHUNK_BYTES):
        parts = text[start : start + CHUNK_BYTES].split(b'"')
        kept.append(b"".join(parts[in_string::2]))
        in_string = (in_string + len(parts) - 1) % 2
    return b"".join(kept)


def _without_escapes(text: bytes) -> bytes:
    return text.replace(b"\\\\", b"").replace(b'\\"', b"")
