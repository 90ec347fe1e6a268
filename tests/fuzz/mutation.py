"""Mutations of valid input, at the byte level or within a nested value."""

from __future__ import annotations

import random
from typing import Any

import msgspec

pack = msgspec.msgpack.Encoder().encode

ODD_NUMBERS = (
    0, 1, -1, 2, 31, 64, 127, 128, 255, 256, 65_535, 65_536, (1 << 31) - 1, 1 << 31, 1 << 32,
    (1 << 53) + 1, 1 << 62, (1 << 62) + 1, (1 << 63) - 1, -(1 << 63), (1 << 64) - 1,
)  # fmt: skip
ODD_BYTES = (
    0x00,
    0x01,
    0x7F,
    0x80,
    0x90,
    0xC0,
    0xC1,
    0xC4,
    0xC7,
    0xCF,
    0xD3,
    0xD9,
    0xDD,
    0xDF,
    0xFF,
)
ODD_VALUES = (
    None, True, False, 0.5, -1e300, b"", b"\0", b"\xff" * 12, bytes(16), "", "n1", "\0", "é\u202e",
    "x" * 300, [], [[]], [0], {}, {"a": 1}, [b"", 0, []],
)  # fmt: skip
EDITS_MAX = 3
LONG_MAX = 4_096  # slices are repeated only in inputs shorter than this


def mutate(rng: random.Random, sample: Any) -> bytes:
    """Return a mutation of a sample. A bytes sample is mutated at the byte level only."""
    if type(sample) is bytes:
        return mutate_bytes(rng, sample)
    for _ in range(rng.randrange(EDITS_MAX)):
        sample = mutate_value(rng, sample)
    packed = pack(sample)
    return mutate_bytes(rng, packed) if rng.random() < 0.3 else packed


def mutate_bytes(rng: random.Random, data: bytes) -> bytes:
    """Return `data` with a few edits: changed bits or bytes, and deleted or repeated slices."""
    mutated = bytearray(data)
    for _ in range(1 + rng.randrange(EDITS_MAX)):
        size = len(mutated)
        at = rng.randrange(size + 1)
        end = min(size, at + 1 + rng.randrange(8))
        how = rng.randrange(6)
        if how == 0 and at < size:
            mutated[at] ^= 1 << rng.randrange(8)
        elif how == 1 and at < size:
            mutated[at] = rng.choice(ODD_BYTES)
        elif how == 2:
            del mutated[at:end]
        elif how == 3 and size < LONG_MAX:
            mutated[at:at] = mutated[at:end] * (1 + rng.randrange(3))
        elif how == 4:
            mutated[at:at] = rng.randbytes(1 + rng.randrange(4))
        elif rng.random() < 0.2:
            del mutated[at:]
    return bytes(mutated)


def mutate_value(rng: random.Random, value: Any) -> Any:
    """Return `value` with one nested item replaced, deleted, repeated or moved."""
    kind = type(value)
    if kind in (list, tuple) and value:
        return _mutate_list(rng, list(value))
    if kind is dict and value:
        key = rng.choice(list(value))
        return {**value, key: mutate_value(rng, value[key])}
    if kind is int and rng.random() < 0.7:
        near = value + rng.choice((-1, 1, 1 << rng.randrange(64)))
        return near if -(1 << 63) <= near < 1 << 64 else 0
    if kind is bytes and value and rng.random() < 0.7:
        return mutate_bytes(rng, value)
    return rng.choice(ODD_NUMBERS if rng.random() < 0.4 else ODD_VALUES)


def _mutate_list(rng: random.Random, items: list[Any]) -> list[Any]:
    at, how = rng.randrange(len(items)), rng.random()
    if how < 0.75:
        items[at] = mutate_value(rng, items[at])
    elif how < 0.82:
        del items[at]
    elif how < 0.9:
        items.insert(at, items[at])
    elif how < 0.96:
        other = rng.randrange(len(items))
        items[at], items[other] = items[other], items[at]
    else:
        items.append(rng.choice(ODD_VALUES))
    return items
