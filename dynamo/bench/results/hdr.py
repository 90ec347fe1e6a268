"""Percentiles, and HDR histograms for merging and plotting them (1 µs to 1 h, three digits).

Only the histograms need the `bench` extra.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping
from importlib.util import find_spec
from itertools import accumulate
from typing import Any

LOWEST_US, HIGHEST_US, DIGITS = 1, 3_600_000_000, 3
LEVELS = {"p50_ms": 50.0, "p95_ms": 95.0, "p99_ms": 99.0, "p999_ms": 99.9, "max_ms": 100.0}


def require(*modules: str) -> None:
    """Raise ValueError unless these modules of the `bench` extra are installed."""
    if not all(map(find_spec, modules)):
        raise ValueError(
            "histograms and plots require the bench extra. Run pip install 'dynamo-ring[bench]'"
        )


def rank(percent: float, count: int) -> int:
    """Return the 1-based position of a nearest-rank percentile among `count` sorted values."""
    return math.ceil(round(percent / 100 * count, 6))  # rounding keeps 99.9% of 1,000 at 999


class Latencies:
    """A distribution of durations, as a count for each number of microseconds."""

    def __init__(self, counts: Mapping[int, int]) -> None:
        self._counts = sorted(counts.items())
        self._ranks = list(accumulate(count for _, count in self._counts))
        self.total = self._ranks[-1] if counts else 0

    @classmethod
    def of(cls, seconds: Iterable[float]) -> Latencies:
        return cls(Counter(int(s * 1e6 + 0.5) for s in seconds))

    @classmethod
    def decode(cls, texts: Iterable[str]) -> Latencies:
        """Merge encoded histograms. Each bucket is represented by its midpoint."""
        merged = _histogram()
        for text in texts:
            merged.decode_and_add(text.encode("ascii"))
        # The library's own iterators are a hundred times slower, and round values up.
        low, counts = merged.get_value_from_index, merged.counts[: merged.counts_len]
        return cls({(low(i) + low(i + 1)) // 2: count for i, count in enumerate(counts) if count})

    def encode(self) -> str:
        """Return the histogram in the compressed V2 format that HDR tools read."""
        histogram = _histogram()
        for us, count in self._counts:
            histogram.record_value(min(max(us, LOWEST_US), HIGHEST_US), count)
        return str(histogram.encode().decode("ascii"))

    def at(self, percent: float) -> float:
        """Return a percentile in milliseconds, or 0 if there are no values."""
        index = bisect_left(self._ranks, rank(percent, self.total))
        return self._counts[index][0] / 1000 if self.total else 0.0

    def resolved(self, percent: float) -> float | None:
        """Return a percentile, or None if too few values distinguish it from the maximum."""
        needed = 1 if percent == 100 else round(100 / (100 - percent))
        return self.at(percent) if self.total >= needed else None

    def percentiles(self) -> dict[str, float]:
        mean = sum(us * count for us, count in self._counts) / 1000 / max(1, self.total)
        return {name: self.at(at) for name, at in LEVELS.items()} | {"mean_ms": round(mean, 3)}


def _histogram() -> Any:
    from hdrh.histogram import HdrHistogram

    return HdrHistogram(LOWEST_US, HIGHEST_US, DIGITS)
