"""The statistics and verdicts of `bench overload`, from synthetic logs."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from bench import arguments
from bench.faults import overload
from bench.faults.flood import Row
from dynamo.bench.results.document import document

pytestmark = pytest.mark.thorough


def log(*bins: tuple[int, int, int]) -> dict[str, Any]:
    """Return one process's log, from (due, served, latency in ms) for each half second."""
    rows = {
        str(at): vars(Row(due=due, ok=ok, refused=due - ok, ok_ms=Counter({ms: ok})))
        for at, (due, ok, ms) in enumerate(bins)
    }
    # As it comes out of JSON: keys are texts.
    for row in rows.values():
        row["ok_ms"] = {str(ms): count for ms, count in row["ok_ms"].items()}
    return {"rows": rows, "stats": {}}


def test_process_logs_are_summed_per_second() -> None:
    rows = overload.rows_of([log((10, 10, 2), (10, 10, 4)), log((20, 15, 2), (20, 15, 2))])
    seen = overload.mean(rows, 0, 1)
    assert (seen["due"], seen["ok"], seen["refused"]) == (60, 50, 10)
    assert (seen["p50_ms"], seen["p99_ms"]) == (2, 4)
    assert seen["refused_p99_ms"] is None


@pytest.mark.parametrize(
    ("after", "seconds"),
    [
        ([(100, 100, 2)] * 8, 0),
        ([(100, 50, 2)] * 2 + [(100, 100, 2)] * 6, 1),
        ([(100, 100, 500)] * 4 + [(100, 100, 2)] * 4, 2),
        ([(100, 100, 2)] * 4 + [(100, 10, 2)] * 4, 4),  # it came back, and did not last
    ],
)
def test_recovery_requires_lasting_throughput_and_latency(
    after: list[tuple[int, int, int]], seconds: int
) -> None:
    rows = overload.rows_of([log(*[(100, 100, 2)] * 4, *after)])
    before = overload.mean(rows, 0, 2)
    assert overload.normal_after_s(rows, 2, 6, before) == seconds


def result(**changed: Any) -> dict[str, Any]:
    load = {"ok": 1_900.0, "refused_p99_ms": 9.0}
    defaults = {
        "load": load, "peak": 2_000.0, "dead": 0, "memory_mb": [50.0, 60.0],
        "normal_after_s": 1.0, "config": {"calm_s": 10.0},
    }  # fmt: skip
    return defaults | changed


def test_each_goal_has_a_verdict() -> None:
    assert all(good for good, _ in overload.verdicts(result()))
    for changed in (
        {"load": {"ok": 1_000.0, "refused_p99_ms": 9.0}},
        {"load": {"ok": 1_900.0, "refused_p99_ms": 51.0}},
        {"dead": 1},
        {"memory_mb": [50.0, 101.0]},
        {"normal_after_s": 30.0},
    ):
        assert [good for good, _ in overload.verdicts(result(**changed))].count(False) == 1


def test_the_defaults_match_the_documentation() -> None:
    what = arguments.config(overload.Config, arguments.parse(["overload"]))
    assert what == overload.Config()
    assert (what.nodes, what.times, what.seconds) == (3, 5.0, 60.0)


def test_a_result_from_before_there_were_nuisances_can_be_shown() -> None:
    load = {"offered": 10_000.0, "due": 9_000.0, "unsent": 0.0, "refused": 0.0, "late": 0.0}
    times = dict.fromkeys(("p50_ms", "p99_ms", "refused_p50_ms", "refused_p99_ms"))
    load |= {"ok": 1_900.0} | times
    clients = {"retries": 0, "retries_spared": 0}
    measured = result(load=load, before=times, clients=clients, hints=0, about="")
    shown = overload.report(document("overload", overload.Config()) | measured).tables[0].rows
    assert "idle connections" not in [name for name, _, _ in shown]
