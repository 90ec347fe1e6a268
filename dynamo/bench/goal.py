"""Judges measurements against a p99 latency goal, and searches for the highest rate that passes."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from dynamo.bench.results.hdr import rank
from dynamo.bench.results.report import data_verdict, digits, share
from dynamo.bench.results.summary import Json, combine, failed_of
from dynamo.bench.results.validity import BUSY_MAX, LATE_FRACTION

PASS, FAIL, INCONCLUSIVE = "pass", "fail", "inconclusive"
RATE_FIRST, RATE_MIN = 500.0, 20.0
PROBES_MAX = 14
PRECISION = 1.1  # the search stops when a passing and a failing rate are within this ratio
BACKOFF = (1.0, 0.85, 0.7, 0.5, 0.2)  # rates of the full-length runs, relative to the best probe
# A short run can meet a generous goal while a queue builds up. Such a rate is not sustainable.
BACKLOG_SHARE_MAX, BACKLOG_OPS_MIN = 0.1, 200


def evaluate(repeats: Sequence[Json], p99_s: float) -> tuple[str, str]:
    """Return the verdict and its reason. Each operation type must meet the goal.

    Latency includes the generator's delay, so a slow generator can cause a miss but not a pass.
    """
    kinds, goal = combine(repeats), f"{p99_s * 1000:,g} ms"
    total = kinds.pop("all")
    if not kinds:
        return INCONCLUSIVE, "no operation was due. Increase --rate or --seconds"

    def exceeds(row: Json, count: int) -> bool:
        return bool(count > row["due"] - rank(99, row["due"]))

    def p99(kind: str) -> float:
        return float(kinds[kind]["figures"]["response.p99_ms"])

    failing = [kind for kind, row in kinds.items() if exceeds(row, failed_of(row))]
    missing = [kind for kind, row in kinds.items() if exceeds(row, row["missed"])]
    slowest = max(missing or kinds, key=p99)
    reason = f"{slowest} p99 was {digits(p99(slowest))} ms (goal {goal})"
    if not missing:
        backlog = total["ok"] - sum(r["ops"]["all"]["ops_s"] * r["seconds"] for r in repeats)
        if backlog <= max(BACKLOG_OPS_MIN, BACKLOG_SHARE_MAX * total["due"]):
            return PASS, reason
        reason = f"only {total['figures']['ops_s']:,.0f} ops/s completed, so a backlog was growing"
    if failing:
        parts = [f"{share(failed_of(kinds[k]), kinds[k]['due'])} of {k}" for k in failing]
        reason = f"{' and '.join(parts)} operations failed (goal: 99% succeed within {goal})"
    advice = "Use more --processes or a less busy machine"
    if max(each["harness"]["busy"] for each in repeats) > BUSY_MAX:
        return INCONCLUSIVE, f"{reason}, but the load generator ran out of CPU. {advice}"
    if missing and not any(exceeds(row, row["missed_in_service"]) for row in kinds.values()):
        delay_ms = total["figures"]["wait.p99_ms"]
        if delay_ms > LATE_FRACTION * p99_s * 1000:
            return INCONCLUSIVE, f"{reason} because the load generator sent late. {advice}"
    return FAIL, reason


def search(passes: Callable[[float, bool], bool]) -> None:
    """Double and bisect the rate with short probes, then confirm it with a full-length run.

    `passes(rate, is_probe)` measures one rate. The last call is the result.
    """
    low, high, rate = 0.0, math.inf, RATE_FIRST
    for _ in range(PROBES_MAX):
        low, high = (rate, high) if passes(rate, True) else (low, rate)
        if high <= max(RATE_MIN, low * PRECISION):
            break
        rate = _rounded(min(2 * low, math.sqrt(low * high)) if low else high / 4)
    for rate in dict.fromkeys(_rounded(low * factor) for factor in BACKOFF):
        if passes(rate, False):
            return


def _rounded(rate: float) -> float:
    return max(RATE_MIN, float(f"{rate:.2g}"))


def conclude(result: Json) -> Json:
    """Add `verdict`, `summary` and `rate` to the result of a run."""
    repeats, steps = result["repeats"], result.get("steps")
    verdict, reason = evaluate(repeats, result["config"]["p99_s"])
    rate = repeats[0]["offered_s"] or result["median"]["all"]["figures"]["ops_s"]
    text = f"at {rate:,.7g} ops/s, {reason}."
    if steps and verdict == PASS:
        text = f"{rate:,.0f} ops/s is the highest rate confirmed: {reason}."
        above = [s for s in steps if s["offered_s"] > rate and s["verdict"] != PASS]
        if not above:
            text += " No higher rate was tried, so the ring may sustain more."
        elif min(above, key=lambda s: s["offered_s"])["verdict"] == INCONCLUSIVE:
            text += " The load generator was the limit, so the ring may sustain more."
    elif steps:
        text = f"no rate met the goal in a full-length run; {text}"
    text = f"{verdict.upper()}: {text}"
    if not result["good"]:
        verdict, text = FAIL, data_verdict([each["check"] for each in repeats])[1]
    return {"verdict": verdict, "summary": text, "rate": rate} | result
