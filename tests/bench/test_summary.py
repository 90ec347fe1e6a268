"""Statistics cover every operation that was due, and match the operation log."""

from __future__ import annotations

import math
import random
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("hdrh", reason="needs the bench extra")

from bench.results import recount
from dynamo.bench.engine.loops import OUTCOMES
from dynamo.bench.results import oplog, plots, report, summary
from dynamo.bench.results.hdr import Latencies
from dynamo.bench.workloads.definition import KINDS
from tests.support.fakes.measurements import measurement, ops_of

pytestmark = pytest.mark.thorough

TIMEOUT_S = 2.0


def test_response_counts_from_due_service_from_sent_and_warm_up_not_at_all() -> None:
    seen = measurement(
        [
            ("read", "ok", 0.5, 0.5, 9.0),  # before the measured part
            ("read", "ok", 1.0, 1.2, 1.3),
            ("update", "timeout", 1.5, 1.5, 2.5),
            ("update", "refused", 1.6, 1.6, 1.601),
            ("update", "unsent", 1.7, 1.7, 1.7),
            ("read", "ok", 2.0, 2.0, 2.1),  # after it
        ]
    )
    by_kind = seen["ops"]
    read = by_kind["read"]
    assert (read["due"], read["ok"], read["ops_s"]) == (1, 1, 1.0)
    times = [read[name]["p50_ms"] for name in summary.TIMES]
    assert times == pytest.approx([300, 100, 200], rel=1e-3)
    update = by_kind["update"]
    counts = [update[name] for name in ("due", "ok", "timeout", "refused", "unsent")]
    assert counts == [3, 0, 1, 1, 1]
    assert by_kind["all"]["due"] == 4
    series = seen["series"]["kinds"]
    assert sum(series["read"]["ok_s"]) * 0.25 == pytest.approx(1)
    assert sum(series["update"]["failed_s"]) * 0.25 == pytest.approx(3)


def test_late_responses_do_not_count_toward_throughput() -> None:
    late = [("read", "ok", 1.0 + i / 10, 1.0, 3.0 + i) for i in range(9)]
    early = [("read", "ok", 0.5, 0.5, 1.5)]  # due in the warm-up, done in the measured part
    seen = measurement([*early, *late])
    read = seen["ops"]["read"]
    assert (read["ok"], read["ops_s"]) == (9, 1.0)
    assert sum(seen["series"]["kinds"]["read"]["ok_s"]) * 0.25 == 1


@pytest.mark.parametrize("fate", [fate for fate in OUTCOMES if fate != "ok"])
def test_a_failed_operation_counts_as_its_timeout(fate: str) -> None:
    """A store that answers one of four at once, and refuses the others as soon, is not quick."""
    rows = [("read", fate if i % 4 else "ok", 1 + i / 100, 1 + i / 100, 1.001 + i / 100)
            for i in range(100)]  # fmt: skip
    read = measurement(rows)["ops"]["read"]
    assert read["response"]["p50_ms"] == pytest.approx(1_000 * TIMEOUT_S, rel=1e-3)
    assert summary.failed_of(read) == 75
    shown = {f"{name}.p50_ms": read[name]["p50_ms"] for name in ("response", "service")}
    assert report.latency(read, shown, "response.p50_ms") == "≥2,000"
    service = "1.00" if fate == "unsent" else "≥2,000"
    assert report.latency(read, shown, "service.p50_ms") == service
    quick = measurement(rows[:1])["ops"]["read"]
    assert report.latency(quick, quick["response"], "max_ms") == "1.00"


def test_histograms_keep_three_digits_and_add_up() -> None:
    rng = random.Random(3)
    parts = [[rng.expovariate(200) for _ in range(3_000)] for _ in range(3)]
    summed = Latencies.decode(Latencies.of(part).encode() for part in parts)
    everything = sorted(value for part in parts for value in part)
    assert summed.total == 9_000
    for at in (50, 99, 99.9):
        exact = everything[round(len(everything) * at / 100) - 1] * 1e3
        assert summed.at(at) == pytest.approx(exact, rel=0.001)


def test_a_percentile_needs_enough_values() -> None:
    assert Latencies.of([0.001] * 99).resolved(99.0) is None
    assert Latencies.of([0.001] * 100).resolved(99.0) == 1.0
    assert Latencies.of([0.001] * 999).resolved(99.9) is None
    assert Latencies.of([0.001, 0.002]).resolved(100.0) == 2.0
    assert Latencies.of([]).resolved(50.0) is None


# --- Several repeats --------------------------------------------------------------------------


def result_of(parts: list[list[tuple[str, str, float, float, float]]], place: Path) -> Any:
    """A result of `run`, and its log."""
    repeats = []
    for rows in parts:
        seen = measurement(rows)
        repeat = {"ops": seen["ops"], "series": seen["series"]}
        repeats.append(repeat | {"log": oplog.write(place, [ops_of(rows)], 1.0)})
    config = {"seconds": 1.0, "timeout_s": TIMEOUT_S, "rate": 0.0}
    return {
        "bench": "run", "workload": {},
        "config": config, "repeats": repeats, "median": summary.combine(repeats),
    }  # fmt: skip


def calm(count: int, took: float = 0.001) -> list[tuple[str, str, float, float, float]]:
    return [("read", "ok", 1 + i / count, 1 + i / count, 1 + i / count + took)
            for i in range(count)]  # fmt: skip


def test_a_single_repeat_shows_no_spread(tmp_path: Path) -> None:
    for repeats in (1, 2):
        names = report.run_table(result_of([calm(100)] * repeats, tmp_path)).names
        assert ("±ops/s" in names) == (repeats > 1)


def test_a_run_without_failures_has_no_panel_for_them(tmp_path: Path) -> None:
    (axis,) = plots.throughput(result_of([calm(100)], tmp_path)).figure.axes
    assert axis.get_title() == "Throughput over time"
    assert axis.get_xlabel()


def test_one_bad_repeat_of_three_is_not_hidden(tmp_path: Path) -> None:
    bad = [("read", "timeout", due, sent, sent + TIMEOUT_S) for _, _, due, sent, _ in calm(67)]
    slow = ("update", "ok", 1.0, 1.0, 1.882)
    result = result_of([calm(100), [*calm(33), *bad], [*calm(100), slow]], tmp_path)
    names, rows, _ = report.run_table(result)
    read, update, everything = (dict(zip(names, row, strict=True)) for row in rows)
    assert (read["ops"], read["failed"], read["max"]) == ("300", "22.3%", "≥2,000")
    assert read["p95"] == read["service p99"] == "≥2,000"
    assert update["max"] == "882"  # a kind that only one repeat has
    assert everything["ops"] == "301"
    picture = plots.throughput(result)
    bars = picture.figure.axes[1].patches
    assert sum(bar.get_height() for bar in bars) == 67
    lines = plots.latency(result).figure.axes[0].get_lines()
    top = max(ms for line in lines for ms in line.get_ydata() if not math.isnan(ms))
    assert top == pytest.approx(2_000, rel=1e-3)


@pytest.mark.parametrize(("few", "shown"), [(1, 1), (19, 2), (99, 3), (999, 4)])
def test_no_percentile_is_drawn_above_a_higher_one(tmp_path: Path, few: int, shown: int) -> None:
    """The second interval is fast, and has too few operations for some percentiles."""
    intervals = (1.1, 1_000, 0.05), (1.3, few, 0.001), (1.6, 1_000, 0.05), (1.8, 1_000, 0.05)
    rows = [("read", "ok", at, at, at + took) for at, n, took in intervals for _ in range(n)]
    lines = plots.latency(result_of([rows], tmp_path)).figure.axes[0].get_lines()
    assert [line.get_label() for line in lines] == ["p50", "p95", "p99", "p99.9", "max"]
    interp = pytest.importorskip("numpy").interp
    drawn = [float(interp(0.375, *line.get_data())) for line in lines]
    visible = [ms for ms in drawn if not math.isnan(ms)]
    assert visible == pytest.approx([1.0] * shown, rel=1e-2)


def test_a_search_plots_the_latency_of_each_step_against_its_rate(tmp_path: Path) -> None:
    steps = [
        measurement(calm(count, took), rate=rate) | {"verdict": verdict}
        for rate, count, took, verdict in [
            (500, 100, 0.002, "pass"),
            (1_000, 100, 0.08, "fail"),
            (20, 0, 0, "inconclusive"),
            (710, 100, 0.004, "pass"),
        ]
    ]
    result = result_of([calm(100)], tmp_path) | {"steps": [], "verdict": "pass", "rate": 710}
    result["config"]["p99_s"] = 0.02
    assert "search" not in [plot.name for plot in plots.of_run(result)]
    axis = plots.of_run(result | {"steps": steps})[0].figure.axes[0]
    lines = {line.get_label(): line.get_xydata().tolist() for line in axis.get_lines()}
    assert lines["read, p99"] == [[500, 2], [710, 4], [1_000, 80]]
    assert lines["fail"] == [[1_000, 80]]
    assert (lines["goal: 20 ms"][0][1], lines["result: 710 ops/s"][0][0]) == (20, 710)


# --- Verification -----------------------------------------------------------------------------


def drawn(rng: random.Random, count: int) -> list[tuple[str, str, float, float, float]]:
    """Operations that end in all ways, some of them late."""
    rows = []
    for _ in range(count):
        due = rng.uniform(0.5, 2.1)
        fate = rng.choice(OUTCOMES) if rng.random() < 0.02 else "ok"
        sent = due + (rng.expovariate(1_000) if fate != "unsent" else 0.0)
        rows.append((rng.choice(KINDS[:3]), fate, due, sent, sent + rng.lognormvariate(-6, 1)))
    return rows


@pytest.mark.parametrize("count", [1, 7, 160, 3_000])
def test_the_log_reproduces_the_printed_results(count: int, tmp_path: Path) -> None:
    rng = random.Random(count)
    result = result_of([drawn(rng, count + 2) for _ in range(3)], tmp_path)
    good, (_, lines, _) = recount.verify(result, tmp_path)
    assert good, lines
    assert lines[-1][0] == "all" or len(lines) == 1


def test_verify_allows_for_microsecond_rounding(tmp_path: Path) -> None:
    # An engine in this process answers within some microseconds, and the log has whole ones.
    rng = random.Random(1)
    for _ in range(20):
        times = [(rng.uniform(1, 2), rng.uniform(8e-6, 3e-5)) for _ in range(5)]
        rows = [("read", "ok", due, due, due + took) for due, took in times]
        good, (_, lines, _) = recount.verify(result_of([rows], tmp_path), tmp_path)
        assert good, lines


def test_verify_detects_omitted_failures(tmp_path: Path) -> None:
    rows = [*calm(100), *[("read", "unanswered", 1.5, 1.5, 4.0)] * 3]
    result = result_of([rows], tmp_path)
    assert recount.verify(result, tmp_path)[0]
    flattered = result_of([rows[:100]], tmp_path)
    flattered["repeats"][0]["log"] = result["repeats"][0]["log"]
    assert not recount.verify(flattered, tmp_path)[0]


def test_verify_detects_operations_missing_from_the_log(tmp_path: Path) -> None:
    result = result_of([calm(206)], tmp_path)
    result["config"]["rate"] = 206.0
    assert recount.verify(result, tmp_path)[0]
    result["config"]["rate"] = 814.0
    good, (_, lines, _) = recount.verify(result, tmp_path)
    assert not good
    assert lines[0][1] == "ops implied by the rate"


def test_a_result_without_a_log_says_how_to_get_one(tmp_path: Path) -> None:
    result = result_of([calm(10)], tmp_path)
    del result["repeats"][0]["log"]
    with pytest.raises(ValueError, match="measure with --out"):
        recount.verify(result, tmp_path)
