"""`sweep`: latency at increasing rates on one ring, and the knee of that curve."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from bench.load.measure import Setup, noop_rate, started
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, compose, data_verdict, others_busy, steps_table
from dynamo.bench.results.summary import Json
from dynamo.bench.workloads.definition import Workload

SERVED, SLOWER = 0.97, 10.0
KNEE_RULE = f"{SERVED:.0%} acknowledged, and a p99 within {SLOWER:g} times that of the lowest rate"


def rates(low: float, high: float, steps: int) -> list[float]:
    """Return a geometric series from `low` to `high`."""
    if low >= high:
        raise ValueError(f"--from must be below --to, but they are {low:g} and {high:g}")
    return [low * (high / low) ** (i / (steps - 1)) for i in range(steps)]


def knee(steps: Sequence[Json]) -> float | None:
    """Return the highest rate up to which every step meets KNEE_RULE."""
    knee_rate, limit = None, SLOWER * steps[0]["ops"]["all"]["response"]["p99_ms"]
    for step in steps:
        row = step["ops"]["all"]
        served = row["ops_s"] >= SERVED * row["due"] / step["seconds"]
        if not served or row["response"]["p99_ms"] > limit:
            break
        knee_rate = step["offered_s"]
    return knee_rate


def run(setup: Setup, workload: Workload, loads: list[float], progress: Progress) -> Json:
    with started(setup, noop_rate(workload), "Sweep", progress) as trial:
        steps = [
            trial.measure(replace(setup, rate=rate, seed=setup.seed + i), workload, load=i == 0)
            for i, rate in enumerate(loads)
        ]
        check = trial.check(workload)
    if (knee_rate := knee(steps)) is None:
        text = "The ring did not sustain the lowest rate. Use a lower --from."
    elif knee_rate == loads[-1]:
        text = f"The ring sustained the highest rate, {knee_rate:,.0f} ops/s. Use a higher --to."
    else:
        text = f"The knee is at {knee_rate:,.0f} ops/s: {KNEE_RULE}."
    return document(
        "sweep",
        setup,
        promise=trial.running.guarantee,
        about=replace(setup, repeats=len(steps)).describe(f"{loads[0]:,.0f} to {loads[-1]:,.0f}"),
        workload=workload.to_json(),
        steps=steps,
        knee_s=knee_rate,
        knee=text,
        knee_rule=KNEE_RULE,
        check=check,
        good=check["good"],
        valid=all(
            step["harness"]["valid"] for step in steps if step["offered_s"] <= (knee_rate or 0)
        ),
    )


def report(result: Json) -> Report:
    steps = result["steps"]
    more = {
        "CPU µs/op": [f"{step['cpu']['us_per_op']:,.0f}" for step in steps],
        "valid": ["yes" if step["harness"]["valid"] else "no" for step in steps],
    }
    verdicts = [(bool(result["knee_s"]), result["knee"]), data_verdict([result["check"]])]
    return compose(result, verdicts + others_busy(steps), [steps_table(steps, **more)])
