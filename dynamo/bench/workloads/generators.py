"""Seeded key distributions and arrival times.

Zipf is sampled exactly, by rejection inversion (Hörmann and Derflinger, 1996). YCSB's
distributions differ, and are in `ycsb_keys`.
"""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Iterator
from typing import Protocol


class Chooser(Protocol):
    """Draws key numbers from 0 to `count` - 1."""

    count: int

    def next(self) -> int:
        """Draw a key."""


class Uniform:
    """Every key is equally likely."""

    def __init__(self, rng: random.Random, count: int) -> None:
        self.count = count
        self._random = rng.random

    def next(self) -> int:
        return int(self._random() * self.count)

    def share(self, key: int) -> float:
        return 1 / self.count


class Zipf:
    """Key k has a probability proportional to 1 / (k + 1)**theta."""

    def __init__(self, rng: random.Random, count: int, theta: float) -> None:
        if not 0 < theta <= 10:
            raise ValueError(f"theta must be above 0 and at most 10, not {theta}")
        self.count = 0
        self._random = rng.random
        self._theta = theta
        self._low = self._area(1.5) - 1
        # A draw this close to an integer is accepted without evaluating the curve.
        self._sure = 2 - self._inverse(self._area(2.5) - 2**-theta)
        self.grow(count)

    def grow(self, count: int) -> None:
        """Draw from `count` keys from now on."""
        self.count = count
        self._high = self._area(count + 0.5)

    def next(self) -> int:
        while True:
            area = self._high + self._random() * (self._low - self._high)
            at = self._inverse(area)
            rank = min(max(int(at + 0.5), 1), self.count)
            if rank - at <= self._sure or area >= self._area(rank + 0.5) - rank**-self._theta:
                return rank - 1

    def share(self, key: int) -> float:
        total = math.fsum(rank**-self._theta for rank in range(1, self.count + 1))
        return float((key + 1) ** -self._theta) / total

    def _area(self, x: float) -> float:
        """Integrate x**-theta from 1. This is numerically stable for theta near 1."""
        log = math.log(x)
        flat = (1 - self._theta) * log
        return log * (math.expm1(flat) / flat if abs(flat) > 1e-8 else 1 + flat / 2)

    def _inverse(self, area: float) -> float:
        flat = max(area * (1 - self._theta), -1.0)
        if flat == -1.0:
            return 1.0
        return math.exp(area * (math.log1p(flat) / flat if abs(flat) > 1e-8 else 1 - flat / 2))


class Scrambled:
    """Zipf with the hot keys spread out: rank r maps to key (a * r + b) mod count."""

    def __init__(self, rng: random.Random, count: int, theta: float, seed: int) -> None:
        self.count = count
        self._zipf = Zipf(rng, count, theta)
        # Seeded separately, because all workers must agree on the hot keys.
        shared = random.Random(f"scramble {seed}")
        self._factor = next(
            factor
            for factor in iter(lambda: shared.randrange(count // 3, count) or 1, None)
            if math.gcd(factor, count) == 1
        )
        self._offset = shared.randrange(count)
        self._back = pow(self._factor, -1, count) if count > 1 else 0

    def next(self) -> int:
        return (self._zipf.next() * self._factor + self._offset) % self.count

    def share(self, key: int) -> float:
        return self._zipf.share((key - self._offset) * self._back % self.count)


class Latest(Zipf):
    """Zipf by age: the most recently inserted key is the hottest."""

    def next(self) -> int:
        return self.count - 1 - super().next()

    def share(self, key: int) -> float:
        return super().share(self.count - 1 - key)


class Hotspot:
    """A share `hot_keys` of the keys receives a share `hot_ops` of the operations."""

    def __init__(self, rng: random.Random, count: int, hot_keys: float, hot_ops: float) -> None:
        for name, value in (("hot_keys", hot_keys), ("hot_ops", hot_ops)):
            if not 0 <= value <= 1:
                raise ValueError(f"{name} must be from 0 to 1, not {value}")
        self.count = count
        self._random = rng.random
        self._hot = min(count, max(1, round(count * hot_keys)))
        self._hot_ops = hot_ops if self._hot < count else 1.0

    def next(self) -> int:
        if self._random() < self._hot_ops:
            return int(self._random() * self._hot)
        return self._hot + int(self._random() * (self.count - self._hot))

    def share(self, key: int) -> float:
        if key < self._hot:
            return self._hot_ops / self._hot
        return (1 - self._hot_ops) / (self.count - self._hot)


CHOOSERS = ("uniform", "zipf", "scrambled", "latest", "hotspot")


def chooser(
    kind: str,
    rng: random.Random,
    count: int,
    theta: float = 0.99,
    hot_keys: float = 0.2,
    hot_ops: float = 0.8,
    seed: int = 0,
) -> Chooser:
    """Return the distribution of that name."""
    if count < 1:
        raise ValueError(f"a distribution needs at least one key, not {count}")
    if kind == "uniform":
        return Uniform(rng, count)
    if kind == "zipf":
        return Zipf(rng, count, theta)
    if kind == "scrambled":
        return Scrambled(rng, count, theta, seed)
    if kind == "latest":
        return Latest(rng, count, theta)
    if kind == "hotspot":
        return Hotspot(rng, count, hot_keys, hot_ops)
    raise ValueError(f"unknown chooser {kind!r}: use {', '.join(CHOOSERS)}")


ARRIVALS = ("fixed", "poisson")


def arrivals(kind: str, rng: random.Random, rate: float) -> Iterator[float]:
    """Yield the time at which each operation is due, in seconds from the start."""
    if kind not in ARRIVALS:
        raise ValueError(f"unknown arrivals {kind!r}: use {' or '.join(ARRIVALS)}")
    if kind == "fixed":
        return (number / rate for number in itertools.count())
    return itertools.accumulate(map(rng.expovariate, itertools.repeat(rate)))
