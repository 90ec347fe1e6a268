"""Decides whether a measurement describes the store or the load generator.

It is invalid if the generator sent many operations late, ran out of CPU, or came close to its own
maximum rate. In a closed loop, a saturated worker is mostly the client library at work, so the
result is only marked as client-bound.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from dynamo.bench.engine.worker import LoadSettings

LATE_FRACTION = 0.1  # of the latency goal
LATE_MIN_S = 0.001  # applies only without a goal
LATE_SHARE_MAX = 0.05
BUSY_MAX = 0.9  # of a core, per worker
NOOP_SHARE_MAX = 0.5  # of a worker's rate against a store that does nothing


def evaluate(
    waits: Sequence[float],
    total: Mapping[str, Any],
    busy: Sequence[float],
    noop_ops_s: float,
    settings: LoadSettings,
) -> dict[str, Any]:
    """Judge one measurement. Without a latency goal, the measured p99 takes its place."""
    late_s = LATE_FRACTION * settings.p99_s
    late_s = late_s or max(LATE_MIN_S, LATE_FRACTION * total["service"]["p99_ms"] / 1000)
    late = sum(wait > late_s for wait in waits) / len(waits) if waits and settings.rate else 0.0
    noop = total["ops_s"] / len(busy) / noop_ops_s if noop_ops_s else 0.0
    reasons: list[str] = []
    marks: list[str] = []
    if late > LATE_SHARE_MAX:
        reasons.append(f"{late:.1%} of operations were sent more than {late_s * 1e3:.4g} ms late")
    if noop > NOOP_SHARE_MAX:
        reasons.append(f"the generator alone reaches only {noop_ops_s:,.0f} ops/s per process")
    if max(busy) > BUSY_MAX:
        (reasons if settings.rate else marks).append(f"a worker used {max(busy):.0%} of a core")
    return {
        "valid": not reasons,
        "client_bound": bool(marks),
        "late_share": round(late, 5),
        "busy": round(max(busy), 3),
        "noop_ops_s": round(noop_ops_s, 1),
        "noop_share": round(noop, 4),
        "reasons": reasons,
        "marks": marks,
    }
