"""Client metrics: request counts, outcomes, latencies and retries.

A successful request costs one dictionary increment for its bucket, keyed by response type and
latency in ms. Histogram buckets and sums are computed on demand. Other counters cover rare events.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any, Protocol

from dynamo.client.errors import DynamoError
from dynamo.client.protocol.op import NodeState, Op
from dynamo.client.protocol.routing import RoutingTable
from dynamo.core.base import groups
from dynamo.core.base import messages as m
from dynamo.core.base.messages import NUMBERS

# The request kind and outcome for each response type.
OUTCOMES = {
    NUMBERS[m.GetOk]: ("get", "ok"),
    NUMBERS[m.PutOk]: ("put", "ok"),
    NUMBERS[m.Conflict]: ("put", "conflict"),
    NUMBERS[m.ScanIs]: ("scan", "ok"),
    NUMBERS[m.RangeIs]: ("range", "ok"),
}
KINDS: dict[type[m.Message], str] = {m.Get: "get", m.Put: "put", m.Scan: "scan", m.Range: "range"}
# The upper bounds of the histogram buckets in ms, the same as on the nodes.
BOUNDS_MS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000)
RESPONSE_BITS = 8  # a key of `latencies` is the latency in ms << RESPONSE_BITS | response type
# Beyond this many entries, long latencies are rounded to their leading bits.
LATENCIES_MAX, LEADING_BITS = 2_000, 6
BUCKETS_MAX = 100  # that are counted separately
EVENTS = ("retries", "retries_spared", "hedges", "lost", "late", "malformed", "degraded")


class EngineState(Protocol):
    """What a snapshot reads from the engine."""

    @property
    def ring(self) -> RoutingTable | None: ...
    @property
    def in_flight(self) -> int: ...
    @property
    def queued_bytes(self) -> int: ...


def bucket_of(op: Op) -> bytes:
    """Return the name of an operation's bucket, or b"" if it has none."""
    return groups.split(op.params.match if op.kind is m.Scan else op.key).bucket


class BucketMetrics:
    """The requests for one bucket."""

    __slots__ = ("failures", "latencies")

    def __init__(self) -> None:
        self.latencies: defaultdict[int, int] = defaultdict(int)
        self.failures: Counter[tuple[str, str]] = Counter()

    def compact(self) -> None:
        """Merge similar latencies if there are too many.

        Histograms and sums must never decrease, so a latency keeps its bounds, and the time rounded
        off is kept under the negated type. The dictionary is replaced because other threads may be
        reading it.
        """
        if len(self.latencies) > LATENCIES_MAX:
            thinned: defaultdict[int, int] = defaultdict(int)
            for key, count in self.latencies.items():
                ms, kind = key >> RESPONSE_BITS, key & (1 << RESPONSE_BITS) - 1
                if key < 0:
                    thinned[key] += count
                    continue
                short_ms = _shortened(ms)
                thinned[short_ms << RESPONSE_BITS | kind] += count
                thinned[-kind] += (ms - short_ms) * count
            self.latencies = thinned


class ClientMetrics:
    """One client's counters, which outlive a rebuilt engine.

    Merges are counted without a lock: incrementing a slot makes no call, so the GIL is not
    released.
    """

    __slots__ = (
        "_last",
        "_last_prefix",
        "buckets",
        "conflicts",
        "events",
        "maybe_applied",
        "merges",
    )

    def __init__(self) -> None:
        self.buckets = {b"": BucketMetrics()}
        self._last, self._last_prefix = self.buckets[b""], groups.ANY_BUCKET
        self.maybe_applied = 0
        self.events = dict.fromkeys(EVENTS, 0)
        self.conflicts = 0
        self.merges = 0

    def _bucket(self, op: Op) -> BucketMetrics:
        name = bucket_of(op)
        if name not in self.buckets and len(self.buckets) <= BUCKETS_MAX:
            self.buckets[name] = BucketMetrics()
        metrics = self.buckets.get(name) or self.buckets[b""]
        if name and op.key:
            self._last, self._last_prefix = metrics, groups.bucket_prefix(op.key)
        return metrics

    def succeeded(self, op: Op) -> None:
        """Count an operation that has ended with a response."""
        metrics = self._last if op.key.startswith(self._last_prefix) else self._bucket(op)
        took_ms = op.ended_ms - op.started_ms
        metrics.latencies[took_ms << RESPONSE_BITS | NUMBERS[type(op.response)]] += 1

    def failed(self, op: Op, error: DynamoError) -> None:
        """Count an operation that has ended with an error."""
        if op.kind in KINDS:
            self._bucket(op).failures[KINDS[op.kind], type(error).__name__] += 1
            self.maybe_applied += op.maybe_applied

    def ended(self, op: Op) -> None:
        """Count a finished operation."""
        if op.response is not None:
            self.succeeded(op)
        elif op.error is not None:
            self.failed(op, op.error)

    def compact(self) -> None:
        """Limit the number of distinct latencies that are counted."""
        for metrics in self.buckets.values():
            metrics.compact()

    def snapshot(self, engine: EngineState | None) -> dict[str, Any]:
        """Return all metrics as plain data; see `View.metrics`."""
        counts = {
            name: (metrics.latencies.copy(), Counter(dict(metrics.failures)))
            for name, metrics in self.buckets.copy().items()
        }
        by_bucket = {
            name.decode(errors="backslashreplace"): _requests([each])
            for name, each in counts.items()
        }
        if not any(sum(outcomes.values()) for outcomes in by_bucket[""]["requests"].values()):
            del by_bucket[""]
        ring = None if engine is None else engine.ring
        nodes = () if ring is None else ring.nodes
        return {
            **_requests(counts.values()),
            "by_bucket": by_bucket,
            "maybe_applied": self.maybe_applied,
            "conflicts": self.conflicts,
            "merges": self.merges,
            **self.events,
            "in_flight": engine.in_flight if engine is not None else 0,
            "queued_bytes": engine.queued_bytes if engine is not None else 0,
            "nodes": {node.shown: _health(node) for node in nodes},
        }


def _requests(buckets: Iterable[tuple[dict[int, int], Counter[tuple[str, str]]]]) -> dict[str, Any]:
    """Return the fields "requests" and "latency" for the latencies and failures of buckets."""
    kinds = KINDS.values()
    requests = {kind: Counter(ok=0) for kind in kinds}
    latencies: dict[str, Counter[int]] = {kind: Counter() for kind in kinds}
    cut_ms: Counter[str] = Counter()
    for responses, failures in buckets:
        for key, count in responses.items():
            if key < 0:
                cut_ms[OUTCOMES.get(-key, ("",))[0]] += count
            elif labels := OUTCOMES.get(key & (1 << RESPONSE_BITS) - 1):
                kind, outcome = labels
                requests[kind][outcome] += count
                latencies[kind][key >> RESPONSE_BITS] += count
        for (kind, outcome), count in failures.items():
            requests[kind][outcome] += count
    return {
        "requests": {kind: dict(outcomes) for kind, outcomes in requests.items()},
        "latency": {kind: _latency(counts, cut_ms[kind]) for kind, counts in latencies.items()},
    }


def _shortened(ms: int) -> int:
    """Round a latency down to its leading bits, without changing its bucket."""
    spare = max(ms.bit_length() - LEADING_BITS, 0)
    below_ms = (-1, *BOUNDS_MS)[bisect_left(BOUNDS_MS, ms)]
    return max(ms >> spare << spare, below_ms + 1)


def _latency(latencies: Counter[int], cut_ms: int) -> dict[str, Any]:
    """Summarize response counts by latency. The buckets are cumulative."""
    total = latencies.total()
    return {
        "count": total,
        "sum": (sum(ms * count for ms, count in latencies.items()) + cut_ms) / 1000,
        "p50": _quantile(latencies, total // 2) / 1000,
        "p99": _quantile(latencies, total * 99 // 100) / 1000,
        "max": max(latencies, default=0) / 1000,
        "buckets": [
            [bound_ms / 1000, sum(count for ms, count in latencies.items() if ms <= bound_ms)]
            for bound_ms in BOUNDS_MS
        ],
    }


def _quantile(latencies: Counter[int], rank: int) -> int:
    """The latency in ms at this rank, counted from the fastest response."""
    for ms, count in sorted(latencies.items()):
        rank -= count
        if rank < 0:
            return ms
    return 0


def _health(node: NodeState) -> dict[str, Any]:
    return {
        "in_flight": len(node.waiting),
        "latency": node.latency_ms / 1000,
        "avoided": node.avoided,
    }
