"""The key distributions of YCSB's CoreWorkload, for results that are comparable with YCSB's.

YCSB approximates Zipf by the method of Gray et al., "Quickly Generating Billion-Record Synthetic
Databases" (1994). Its `zipfian` ranks ten billion items and hashes them onto the keys, so the
hottest key gets about 3.8% of the requests, however many keys there are.
"""

from __future__ import annotations

import random

THETA = 0.99
RANKED_ITEMS = 10**10
GROWTH_MAX = 10  # bounds the draws that are repeated because their key does not exist yet
_EXACT_TERMS = 100


def _harmonic(items: int) -> float:
    """Sum rank**-THETA over all ranks. An integral replaces the terms after the first hundred."""
    exact = min(items, _EXACT_TERMS)
    rest = ((items + 0.5) ** (1 - THETA) - (exact + 0.5) ** (1 - THETA)) / (1 - THETA)
    return float(sum(rank**-THETA for rank in range(1, exact + 1)) + rest)


def _fnv(number: int) -> int:
    """Return the magnitude of the signed 64-bit FNV-1a hash of a little-endian integer."""
    digest = 0xCBF29CE484222325
    for byte in number.to_bytes(8, "little"):
        digest = (digest ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return min(digest, (1 << 64) - digest)


class _Ranks:
    """Draws ranks from 0. The first two have their exact probability."""

    def __init__(self, rng: random.Random, items: int) -> None:
        self._random = rng.random
        self._first_two = _harmonic(2)
        self._span = 1 - (2 / max(items, 3)) ** (1 - THETA)  # YCSB keeps this after inserts
        self.resize(items)

    def resize(self, items: int) -> None:
        self._items, self._total = items, _harmonic(items)

    def next(self) -> int:
        weight = self._random() * self._total
        if weight < self._first_two:
            return int(weight >= 1)
        remaining = (self._total - weight) / (self._total - self._first_two)
        return int(self._items * (1 - self._span * remaining) ** (1 / (1 - THETA)))


class YcsbZipfian:
    """YCSB's `zipfian`. `growth` reserves key numbers for inserts, as a multiple of `count`."""

    def __init__(self, rng: random.Random, count: int, growth: float) -> None:
        self.count = count
        self._ranks = _Ranks(rng, RANKED_ITEMS)
        self._key_space = count + round(count * min(growth, GROWTH_MAX)) + 1

    def grow(self, count: int) -> None:
        self.count = count

    def next(self) -> int:
        while True:
            if (key := _fnv(self._ranks.next()) % self._key_space) < self.count:
                return key


class YcsbLatest:
    """YCSB's `latest`: the newest key is the hottest, and the oldest is not drawn."""

    def __init__(self, rng: random.Random, count: int) -> None:
        self.count = count
        self._ranks = _Ranks(rng, count - 1)

    def grow(self, count: int) -> None:
        self.count = count
        self._ranks.resize(count - 1)

    def next(self) -> int:
        return self.count - 1 - self._ranks.next()
