"""Validate JSON without building its values, which can take 50 times the memory of the text."""

from __future__ import annotations

import re
from array import array
from itertools import accumulate

import msgspec

from dynamo.client.encoding.values import DEPTH_MAX

CHUNK_BYTES = 64 << 10
TOO_DEEP = f"the JSON is nested deeper than {DEPTH_MAX} levels"

_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # 1 and -1 as signed bytes
_NOT_BRACKETS = bytes(set(range(256)) - set(b"[{]}"))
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
    bare = without_strings(text)
    depth = start = 0
    while start < len(bare):  # in pieces that end at a comma, so that other threads can run
        end = bare.find(b",", start + CHUNK_BYTES) + 1 or len(bare)
        steps = array("b", bare[start:end].translate(_STEPS, _NOT_BRACKETS))
        if max(accumulate(steps, initial=depth)) > DEPTH_MAX:
            raise ValueError(TOO_DEEP)
        for number in _LARGE_NUMBER.finditer(bare, start, end):
            msgspec.json.decode(number[0])
        depth, start = depth + sum(steps), end


def compact(text: bytes) -> bytes:
    """Remove the whitespace from valid JSON. If it has few items, also normalize its escapes."""
    if without_strings(text).translate(None, b" \t\r\n")[CHUNK_BYTES:]:
        return msgspec.json.format(text, indent=-1)
    return msgspec.json.encode(msgspec.json.decode(text))


def without_strings(text: bytes) -> bytes:
    """Return the punctuation, numbers and literals of JSON text."""
    text = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    kept, in_string = [], 0
    for start in range(0, len(text), CHUNK_BYTES):
        parts = text[start : start + CHUNK_BYTES].split(b'"')
        kept.append(b"".join(parts[in_string::2]))
        in_string = (in_string + len(parts) - 1) % 2
    return b"".join(kept)
