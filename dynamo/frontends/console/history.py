"""Per-node time series, derived from the metrics that nodes export.

Each window has `POINTS` intervals. Counter increases and latency histograms are summed per
interval, so rates and percentiles are correct at every resolution. Gauges keep their maximum.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from dynamo.core.base import reports

WINDOWS_S = (120, 600, 3_600)
POINTS = 120
RING = ""  # the name of the series for all nodes together
NOT_ERRORS = ("ok", "conflict")
OWN_KIND = "scan"  # the console lists keys with these requests, so they do not count as load


class Point(NamedTuple):
    """The metrics of one interval. None means that there is no measurement."""

    requests: float | None = None  # per second
    errors: float | None = None  # per second
    p50: float | None = None  # seconds
    p99: float | None = None
    disk: float | None = None  # used fraction of the file system
    hints: float | None = None
    lag: float | None = None  # seconds since the least recently verified partition was in sync


@dataclass
class Sample:
    """Counters over `seconds`, and gauges. `latency` has cumulative counts by upper bound."""

    seconds: float = 0.0
    requests: float = 0.0
    errors: float = 0.0
    latency: Counter[float] = field(default_factory=Counter)
    gauges: dict[str, float] = field(default_factory=dict)

    def add(self, other: Sample) -> None:
        self.seconds += other.seconds
        self.requests += other.requests
        self.errors += other.errors
        self.latency.update(other.latency)
        for name, value in other.gauges.items():
            self.gauges[name] = max(value, self.gauges.get(name, value))

    def since(self, earlier: Sample | None) -> Sample:
        """Return the increase between two readings. It is unknown across a restart."""
        if (
            earlier is None
            or earlier.gauges.get("started") != self.gauges.get("started")
            or earlier.seconds >= self.seconds
        ):
            return Sample(gauges=self.gauges)
        latency = self.latency.copy()
        latency.subtract(earlier.latency)
        requests, errors = self.requests - earlier.requests, self.errors - earlier.errors
        return Sample(self.seconds - earlier.seconds, requests, errors, latency, self.gauges)

    def point(self) -> Point:
        values = (
            self.requests / self.seconds if self.seconds else None,
            self.errors / self.seconds if self.seconds else None,
            quantile(self.latency, 0.5),
            quantile(self.latency, 0.99),
            *map(self.gauges.get, ("disk", "hints", "lag")),
        )
        return Point(*(value and round(value, 5) for value in values))


def quantile(cumulative: Mapping[float, int], fraction: float) -> float | None:
    """Estimate a quantile by linear interpolation, like `histogram_quantile` in Prometheus."""
    rank = fraction * cumulative.get(math.inf, 0)
    lower, below = 0.0, 0
    for upper, count in sorted(cumulative.items()):
        if count >= rank > 0:
            if upper == math.inf:
                return lower
            return lower + (upper - lower) * (rank - below) / (count - below)
        lower, below = upper, count
    return None


def _reading(report: reports.Metrics, now_s: float) -> Sample:
    """Return a node's counters since startup, with the time of the reading as `seconds`."""
    families = {name: samples for name, _, _, samples in report["metrics"]}
    reading = Sample(now_s)
    for labels, count in families.get("dynamo_requests", ()):
        if labels.get("kind") != OWN_KIND:
            reading.requests += count
            reading.errors += 0 if labels["outcome"] in NOT_ERRORS else count
    for labels, buckets, _ in families.get("dynamo_request_duration_seconds", ()):
        if labels.get("kind") != OWN_KIND:
            reading.latency.update({float(bound): count for bound, count in buckets})
    gauges = reading.gauges
    for name, family in (
        ("started", "process_start_time_seconds"),
        ("lag", "dynamo_oldest_unverified_arc_age_seconds"),
        ("free", "dynamo_disk_free_bytes"),
        ("size", "dynamo_disk_size_bytes"),
    ):
        if family in families:
            gauges[name] = sum(value for _, value in families[family])
    if gauges.get("size"):
        gauges["disk"] = 1 - gauges["free"] / gauges["size"]
    return reading


class _Window:
    """The points of one time range. The last point changes until its interval ends."""

    def __init__(self, length_s: int) -> None:
        self.points: deque[tuple[float, dict[str, Point]]] = deque(maxlen=POINTS + 1)
        self._step_s = length_s / POINTS
        self._current: dict[str, Sample] = {}

    def add(self, now_s: float, samples: Mapping[str, Sample]) -> None:
        if self.points and self.points[-1][0] // self._step_s == now_s // self._step_s:
            self.points.pop()
        else:
            self._current = {}
        for name, sample in samples.items():
            self._current.setdefault(name, Sample()).add(sample)
        self.points.append((now_s, {name: x.point() for name, x in self._current.items()}))


class History:
    """All time series. Not thread-safe."""

    def __init__(self) -> None:
        self.latest: dict[str, Point] = {}
        self._readings: dict[str, Sample] = {}
        self._windows = {length_s: _Window(length_s) for length_s in WINDOWS_S}

    def record(
        self, now_s: float, metrics: Mapping[str, reports.Metrics], hints: Mapping[str, int]
    ) -> None:
        """Add one poll. Nodes that are absent from it get a gap.

        `hints` are the counts by holder that the rest of the page shows. The metrics have other
        counts, because they are cached and are fetched later.
        """
        readings = {name: _reading(report, now_s) for name, report in metrics.items()}
        samples = {name: x.since(self._readings.get(name)) for name, x in readings.items()}
        self._readings = readings
        for name, count in hints.items():
            samples.setdefault(name, Sample()).gauges["hints"] = count
        if samples:
            total = Sample()
            for sample in samples.values():
                total.add(sample)
            total.seconds = max(sample.seconds for sample in samples.values())
            total.gauges["hints"] = sum(hints.values())
            samples[RING] = total
        self.latest = {name: sample.point() for name, sample in samples.items()}
        for window in self._windows.values():
            window.add(now_s, samples)

    def series(self, now_s: float, window_s: int, node: str | None = None) -> dict[str, object]:
        """Return the times in a window, and each metric's values for one node or for all."""
        rows = [row for row in self._windows[window_s].points if 0 <= now_s - row[0] <= window_s]
        names = {name for _, points in rows for name in points if node in (None, name)}
        nodes = {}
        for name in names:
            columns = zip(*(points.get(name, Point()) for _, points in rows), strict=True)
            nodes[name] = dict(zip(Point._fields, columns, strict=True))
        return {"end": now_s, "window": window_s, "times": [at for at, _ in rows], "nodes": nodes}
