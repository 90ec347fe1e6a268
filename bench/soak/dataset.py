"""The keys, values and expiry times of a soak, which follow from the number of each key."""

from __future__ import annotations

import random
from dataclasses import dataclass
from functools import cache

import mmh3

SESSIONS, CACHE, SMALL = "sessions", "cache", "small"  # the buckets
POOL_BYTES = 16 << 20
VALUE_BYTES_MAX = 1 << 20
_NUMBER_CHARS = 8


def key_of(number: int) -> str:
    """Return a key that looks like a web session id: 40 hexadecimal digits."""
    return f"{mmh3.mmh3_x64_128_digest(number.to_bytes(4, 'big')).hex()}{number:08x}"


def number_of(key: bytes) -> int:
    """Return the number of a key, or of a storage key."""
    return int(key[-_NUMBER_CHARS:], 16)


def value_of(number: int, version: int, size: int) -> bytes:
    """Return incompressible bytes that depend on the key and on how often it was overwritten."""
    start = mmh3.mmh3_32_uintdigest(b"%d/%d" % (number, version)) % POOL_BYTES
    return _pool()[start : start + size]


@cache
def _pool() -> bytes:
    return random.Random(0).randbytes(POOL_BYTES + VALUE_BYTES_MAX)


@dataclass(frozen=True)
class Sessions:
    """The web sessions that a store starts with. They expire at an even rate, in order."""

    keys: int
    size: int
    lifetime_s: float
    built_ms: int  # wall-clock time

    def expires_ms(self, number: int) -> int:
        return self.built_ms + int(self.lifetime_s * 1000 * (number + 1) / self.keys)

    def expired_by(self, wall_s: float) -> int:
        """Return how many have expired by a wall-clock time, unless they were renewed."""
        return min(self.keys, int((wall_s - self.built_ms / 1000) / self.lifetime_s * self.keys))
