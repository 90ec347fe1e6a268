"""`run WORKLOAD`: checked repeats of a workload, each on a new ring."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from bench.common.monitor import balance
from bench.faults import timeline
from bench.load.measure import Setup, noop_rate, started
from dynamo.bench import goal
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document, run_document
from dynamo.bench.results.summary import Json
from dynamo.bench.workloads.definition import Workload


def run(setup: Setup, workload: Workload, progress: Progress) -> Json:
    timeline.parse(setup.faults, [f"n{i + 1}" for i in range(setup.nodes)], setup.seconds)
    noop, repeats = noop_rate(workload), []
    for number in range(setup.repeats):
        with started(setup, noop, f"Repeat {number + 1} of {setup.repeats}", progress) as trial:
            repeat = trial.measure(replace(setup, seed=setup.seed + number), workload)
            repeat |= {"check": trial.check(workload), "balance": balance(trial.running.ring)}
            repeats.append(repeat)
    result = run_document(setup, workload, repeats, setup.describe())
    result["promise"] = trial.running.guarantee
    return goal.conclude(result) if setup.p99_s else result


def run_levels(
    setup: Setup, workload: Workload, levels: Sequence[tuple[int, int]] | None, progress: Progress
) -> Json:
    """Run once for each (R, W) pair."""
    pairs = levels or [(setup.r, setup.w)]
    results = [run(replace(setup, r=r, w=w), workload, progress) for r, w in pairs]
    flags = {name: all(each[name] for each in results) for name in ("good", "valid")}
    return document("set", setup, results=results, **flags) if len(results) > 1 else results[0]
