"""Runs each mutant against the tests that reach it, and reports the score."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate

from tests.tools.mutation.baseline import TEST_SECONDS_MAX, MeasuredTest
from tests.tools.mutation.forks import Job, run_jobs
from tests.tools.mutation.mutant import Mutant

TIMEOUT_SECONDS = 5 * TEST_SECONDS_MAX  # CPU time of one test
UNDETECTED = ("survived", "uncovered")


@dataclass
class Result:
    mutant: Mutant
    status: str  # "killed", "timeout", "survived" or "uncovered"
    detail: str


def covering(mutant: Mutant, tests: list[MeasuredTest]) -> list[MeasuredTest]:
    """Return the tests that reach a mutant: its package's tests first, and the cheapest first."""
    directory = "/".join(["tests", *mutant.module.split(".")[1:-1], ""])
    lines = set(mutant.lines)
    return sorted(
        (test for test in tests if not lines.isdisjoint(test.lines.get(mutant.module, ()))),
        key=lambda test: (not test.item.nodeid.startswith(directory), test.seconds),
    )


def run_mutants(
    mutants: list[Mutant], tests: list[MeasuredTest], seconds: float, processes: int
) -> Iterator[Result]:
    """Give each mutant as many tests as took `seconds` of CPU time in the baseline."""
    jobs: deque[Job] = deque()
    pending = {}
    for mutant in mutants:
        candidates = covering(mutant, tests)
        if not candidates:
            yield Result(mutant, "uncovered", "no test runs this statement")
            continue
        count = sum(total <= seconds for total in accumulate(test.seconds for test in candidates))
        items = [test.item for test in candidates[: max(count, 1)]]
        jobs.append(Job(mutant.name, items, TIMEOUT_SECONDS, mutant.apply))
        pending[mutant.name] = mutant, len(candidates)
    for outcome in run_jobs(jobs, processes):
        mutant, total = pending[outcome.job.name]
        if outcome.unfinished:
            status = "timeout" if outcome.timed_out else "killed"
            yield Result(mutant, status, outcome.unfinished[0].nodeid)
        else:
            yield Result(mutant, "survived", f"ran {len(outcome.passed)} of {total} tests")


def report(results: list[Result]) -> str:
    survivors = [result for result in results if result.status in UNDETECTED]
    parts = [
        f"{x.mutant.name}, line {x.mutant.lines[0]}: {x.detail}\n{x.mutant.diff()}"
        for x in sorted(survivors, key=lambda x: x.mutant.name)
    ]
    counts = Counter(result.status for result in results)
    statuses = ", ".join(f"{count} {status}" for status, count in sorted(counts.items()))
    score = f"Score: {len(results) - len(survivors)} of {len(results)} detected ({statuses})"
    return "\n\n".join([*parts, score])
