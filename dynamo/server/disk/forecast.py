"""Estimates when a disk will be full, from a bounded history of its use. Performs no I/O.

Growth is extrapolated only if it is steady and large:

    steady   Each of the last few periods set a new peak, which a sawtooth does not, and the rise
             is not levelling off. The peaks are those of the data rather than its files, so
             flushes and compactions do not count.
    large    It has already taken a good part of the room. A short import on a roomy disk has not.

Neither rule has a time scale, so the history is kept for periods from a second to several hours.
"""

from __future__ import annotations

from collections import deque
from itertools import accumulate
from typing import NamedTuple

PERIODS_MS = tuple(1_000 << doublings for doublings in range(16))
PEAKS_KEPT = 32  # per length of period
RISES_MIN, RISES_MAX = 4, 8  # the number of periods over which growth is measured
RECENT_RATE_MIN = 0.5  # in the later half of those periods, relative to all of them
# How far growth is extrapolated, as a multiple of what was observed. Other programs often write
# large temporary files.
REACH, OTHER_FILES_REACH = 3, 1
# Files that grow faster than this multiple of their contents are waiting for a compaction.
AMPLIFICATION_MAX = 2


class Sample(NamedTuple):
    """The use of a disk at one time, or its change between two. Sizes are in bytes.

    Only changes are meaningful, so each size may be relative to any fixed baseline.
    """

    ms: int
    store: int  # the store's files
    other: int  # all other files
    data: int  # the rows, before compression
    hints: int
    obsolete: int  # data that a failed compaction did not remove
    rows: int

    @property
    def contents(self) -> int:
        return self.data + self.hints + self.obsolete

    @property
    def level(self) -> int:
        """The use that no flush or compaction will lower."""
        return self.contents + self.other

    def since(self, earlier: Sample) -> Sample:
        return Sample(*(now - then for now, then in zip(self, earlier, strict=True)))


class Forecast(NamedTuple):
    """The time until the room is used up, and the growth on which that estimate is based."""

    full_in_ms: int
    growth: Sample


class DiskHistory:
    """The highest sample of each recent period, for every length of period."""

    def __init__(self) -> None:
        self._peaks = {period_ms: deque[Sample](maxlen=PEAKS_KEPT) for period_ms in PERIODS_MS}
        self._latest: Sample | None = None

    def add(self, sample: Sample) -> None:
        self._latest = sample
        for period_ms, peaks in self._peaks.items():
            if not peaks or peaks[-1].ms // period_ms != sample.ms // period_ms:
                peaks.append(sample)
            elif sample.level >= peaks[-1].level:
                peaks[-1] = sample

    def forecast(self, room: int) -> Forecast | None:
        """Estimate when `room` more bytes will be in use. None if there is no such trend."""
        if self._latest is None:
            return None
        forecasts = []
        for *finished, _ in self._peaks.values():
            if start := _start_of_rise(finished, self._latest):
                forecasts.append(_extrapolate(self._latest.since(start), room))
        return min(filter(None, forecasts), default=None)


def _start_of_rise(peaks: list[Sample], latest: Sample) -> Sample | None:
    """Return the peak from which the use has risen steadily, if there is one."""
    highest = list(accumulate((peak.level for peak in peaks), max))
    rises = 0
    while rises < min(RISES_MAX, len(peaks) - 1) and highest[-1 - rises] > highest[-2 - rises]:
        rises += 1
    if rises < RISES_MIN:
        return None
    start, middle = peaks[-1 - rises], peaks[-1 - rises // 2]
    top = max(latest.level, highest[-1])
    rate, recent_rate = ((top - peak.level) / (latest.ms - peak.ms) for peak in (start, middle))
    return start if recent_rate >= RECENT_RATE_MIN * rate else None


def _extrapolate(growth: Sample, room: int) -> Forecast | None:
    store = min(growth.store, AMPLIFICATION_MAX * max(0, growth.contents))
    total = store + growth.other
    reach = min(REACH * total, REACH * store + OTHER_FILES_REACH * growth.other)
    if total <= 0 or reach < room:
        return None
    return Forecast(room * growth.ms // total, growth._replace(store=store))
