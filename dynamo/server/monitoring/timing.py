"""Request counts, outcomes and latencies, and the duration of event loop iterations.

Requests are counted where client frames enter and leave, so each counts once, at the node that the
client contacted. Times come from the loop's millisecond clock: a single duration can be off by 1
ms, but sums are accurate.

A FAILED response does not name the kind of request, so requests other than gets are tracked until
they complete. Every 16th request is timed. The overhead is 0.5 to 1 % of a step, compared with
`python -m bench micro --only step`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from typing import Any

from dynamo.core.base import messages as m

Kind = type[m.Message]

KINDS: dict[Kind, str] = {m.Put: "put", m.Get: "get", m.Scan: "scan", m.Range: "range"}
# Outcomes by response type, or by the code of a FAILED response.
OK = "ok"
_OUTCOMES: dict[Kind, str] = {m.ScanIs: OK, m.RangeIs: OK, m.Conflict: "conflict"}
_FAILURES = {
    m.INVALID: "invalid",
    m.UNAVAILABLE: "unavailable",
    m.TIMED_OUT: "timed_out",
    m.OVERLOADED: "overloaded",
    m.TOO_LARGE: "invalid",
    m.KEY_TOO_LONG: "invalid",
    m.TOO_MANY_SIBLINGS: "too_many_siblings",
    m.BAD_CONTEXT: "invalid",
    m.DISK_FULL: "disk_full",
    m.DATA_LOST: "unavailable",
    m.NOT_READY: "not_ready",
    m.NOT_A_MEMBER: "not_ready",
    m.DENIED: "denied",
    m.WRONG_TYPE: "invalid",
}
OTHER = "other"  # a failure code that this version does not know
OUTCOMES = tuple(dict.fromkeys((*_OUTCOMES.values(), *_FAILURES.values(), OTHER)))
PUT_ONLY_OUTCOMES = ("conflict", "too_many_siblings", "disk_full")
SAMPLE_MASK = 15  # a mask: requests whose number has none of these bits are timed
# Upper bounds of the buckets, in ms.
BOUNDS_MS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000)
# Maximum requests per tracking window. Two windows are kept.
TRACKED_MAX = 100_000


class Histogram:
    """A histogram of durations."""

    __slots__ = ("buckets", "total_ms")

    def __init__(self) -> None:
        self.buckets = [0] * (len(BOUNDS_MS) + 1)
        self.total_ms = 0

    def add(self, ms: int) -> None:
        if ms < 2:  # nearly always
            self.buckets[0] += 1
        else:
            self.buckets[bisect_left(BOUNDS_MS, ms)] += 1
        self.total_ms += ms


class _RequestWindow:
    """The unanswered requests of one time window."""

    __slots__ = ("count", "kinds", "since_ms", "times")

    def __init__(self, now_ms: int) -> None:
        self.since_ms = now_ms
        self.count = 0
        # client -> request number -> kind, for all requests except gets
        self.kinds: dict[bytes, dict[int, Kind]] = {}
        # (client, request number) -> (kind, time sent), for timed requests
        self.times: dict[tuple[bytes, int], tuple[Kind, int]] = {}


class RequestStats:
    """Request statistics, updated by the loop and read by `metrics`."""

    __slots__ = (
        "_counts",
        "_current",
        "_gets",
        "_hold_ms",
        "_previous",
        "_puts",
        "requests",
        "turns",
    )

    def __init__(self, timeout_ms_max: int) -> None:
        """`timeout_ms_max` is the longest time a request can stay in flight."""
        self._hold_ms = timeout_ms_max
        self._current = self._previous = _RequestWindow(0)
        self._gets = self._puts = 0  # successful responses
        self._counts: Counter[tuple[Kind, str]] = Counter()
        self.turns = Histogram()
        self.requests = {kind: Histogram() for kind in KINDS}

    def record_requests(
        self, client: bytes, messages: list[Any], sent_at_ms: int, now_ms: int
    ) -> None:
        """Record requests that a client sent at `sent_at_ms`."""
        window = self._current
        if now_ms - window.since_ms > self._hold_ms or window.count > TRACKED_MAX:
            self._previous, self._current = window, _RequestWindow(now_ms)
            window = self._current
        window.count += len(messages)
        kinds = None
        for message in messages:
            if type(message) is not m.Get:
                if kinds is None:
                    kinds = window.kinds.setdefault(client, {})
                kinds[message.req] = type(message)
            if not message.req & SAMPLE_MASK:
                window.times[client, message.req] = (type(message), sent_at_ms)

    def record_responses(self, client: bytes, messages: list[Any], now_ms: int) -> None:
        """Record responses that are about to be sent."""
        kinds = None
        for message in messages:
            if type(message) is m.GetOk:
                self._gets += 1
            elif type(message) is m.PutOk:
                self._puts += 1
                if kinds is None:
                    kinds = self._current.kinds.get(client, {})
                kinds.pop(message.req, None)
            elif type(message) is m.InProgress:
                continue
            else:
                self._count(client, message)
            if not message.req & SAMPLE_MASK:
                self._record_latency((client, message.req), now_ms)

    def _count(self, client: bytes, response: m.Answer) -> None:
        """Count a response other than GET_OK or PUT_OK."""
        kind: Kind = m.Get
        for window in (self._previous, self._current):
            kind = window.kinds.get(client, {}).pop(response.req, kind)
        if kind in KINDS and isinstance(response, m.Failed):
            if response.code != m.BAD_STAMP:  # the client sends the request again
                self._counts[kind, _FAILURES.get(response.code, OTHER)] += 1
        elif type(response) in _OUTCOMES:
            self._counts[kind, _OUTCOMES[type(response)]] += 1

    def _record_latency(self, request: tuple[bytes, int], now_ms: int) -> None:
        entry = self._current.times.pop(request, None) or self._previous.times.pop(request, None)
        if entry is not None:
            kind, sent_at_ms = entry
            if kind in KINDS:
                self.requests[kind].add(now_ms - sent_at_ms)

    @property
    def tracked(self) -> int:
        """The number of tracked requests, which excludes gets."""
        both = {id(window): window for window in (self._previous, self._current)}
        return sum(len(kinds) for window in both.values() for kinds in window.kinds.values())

    def durations(self) -> dict[str, Histogram]:
        """Latency histograms by request kind, sampled from every 16th request."""
        return {KINDS[kind]: histogram for kind, histogram in self.requests.items()}

    def outcomes(self) -> dict[tuple[str, str], int]:
        """Response counts since startup, for every possible (kind, outcome)."""
        self._counts[m.Get, OK], self._counts[m.Put, OK] = self._gets, self._puts
        return {
            (label, outcome): self._counts[kind, outcome]
            for kind, label in KINDS.items()
            for outcome in OUTCOMES
            if kind == m.Put or outcome not in PUT_ONLY_OUTCOMES
        }
