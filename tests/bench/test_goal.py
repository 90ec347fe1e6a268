"""Verdicts, the validity of a measurement, and the search for the highest rate."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from dynamo.bench import goal
from dynamo.bench.engine.check import CheckResult
from dynamo.bench.engine.loops import OUTCOMES
from dynamo.bench.results.document import run_document
from dynamo.bench.results.report import run_report
from dynamo.bench.workloads.files import load
from tests.support.fakes.measurements import SETTINGS, Row, measurement

measured = partial(measurement, detailed=False)


def ops(
    count: int, outcome: str = "ok", wait: float = 0, took: float = 0.001, kind: str = "read"
) -> list[Row]:
    return [(kind, outcome, 1.1, 1.1 + wait, 1.1 + wait + took)] * count


def verdict(rows: list[Row], p99_s: float = 0.02, busy: float = 0.2) -> str:
    return goal.evaluate([measured(rows, busy, p99_s=p99_s)], p99_s)[0]


@pytest.mark.parametrize("outcome", OUTCOMES[1:])
def test_failures_miss_the_goal_even_if_it_exceeds_the_timeout(outcome: str) -> None:
    assert verdict(ops(99) + ops(1, outcome), p99_s=5) == "pass"
    assert verdict(ops(98) + ops(2, outcome), p99_s=5) == "fail"


def test_each_operation_type_must_meet_the_goal() -> None:
    assert verdict(ops(995) + ops(5, took=0.03)) == "pass"
    assert verdict(ops(995) + ops(5, took=0.03, kind="update")) == "fail"


def test_a_growing_backlog_fails_a_generous_goal() -> None:
    assert verdict(ops(1000) + ops(500, took=1.5), p99_s=2) == "fail"


def test_a_slow_generator_makes_only_its_own_misses_inconclusive() -> None:
    assert verdict(ops(100, wait=0.01), busy=0.99) == "pass"
    assert verdict(ops(100, wait=0.03)) == "inconclusive"
    assert verdict(ops(100, wait=0.03, took=0.03)) == "fail"
    assert verdict(ops(100, wait=0.001, took=0.0195)) == "fail"
    assert verdict(ops(100, took=0.03), busy=0.99) == "inconclusive"
    assert verdict([]) == "inconclusive"


def test_lateness_is_relative_to_the_goal() -> None:
    late = ops(100, wait=0.005)
    assert measured(late, p99_s=0.1)["harness"]["valid"]
    assert "more than 2 ms late" in measured(late, p99_s=0.02)["harness"]["reasons"][0]
    assert not measured(late)["harness"]["valid"]
    assert measured(ops(100, wait=0.005, took=0.1))["harness"]["valid"]


def test_a_saturated_worker_invalidates_only_an_open_loop() -> None:
    assert not measured(ops(100), 0.95)["harness"]["valid"]
    closed = measured(ops(100), 0.95, rate=0)["harness"]
    assert (closed["valid"], closed["client_bound"]) == (True, True)
    assert not measured(ops(100), noop=150, rate=0)["harness"]["valid"]


@pytest.mark.parametrize("p99_s", [0, 0.02])
@pytest.mark.parametrize(("lost", "text"), [([], "76.0%"), (["key 1"], "wrong data")])
def test_a_failed_run_leads_with_the_failure(p99_s: float, lost: list[str], text: str) -> None:
    rows = ops(100) + ops(24, kind="update") + ops(76, "refused", kind="update")
    repeat = measured(rows, p99_s=p99_s) | {"check": CheckResult(keys=9, lost=lost).to_json()}
    result = run_document(replace(SETTINGS, p99_s=p99_s), load("a"), [repeat], "")
    verdicts = run_report(goal.conclude(result) if p99_s else result).verdicts
    assert text in verdicts[0][1]
    assert not any(good for good, _ in verdicts)


def searched(burst: float, sustained: float) -> float:
    tried = []

    def passes(rate: float, is_probe: bool) -> bool:
        tried.append((rate, is_probe))
        return rate <= (burst if is_probe else sustained)

    goal.search(passes)
    assert not tried[-1][1]
    return tried[-1][0]


@pytest.mark.parametrize("capacity", [25, 130, 499, 3_300, 14_000, 50_000, 300_000])
def test_the_search_finds_the_capacity(capacity: int) -> None:
    assert capacity / 1.12 <= searched(capacity, capacity) <= capacity


def test_the_search_backs_off_if_the_full_run_fails() -> None:
    assert searched(4_000, 3_000) == 2_800
    assert searched(0, 0) == goal.RATE_MIN
