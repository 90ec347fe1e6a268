"""Figures of the benchmarks: everything that was due is in them, and the log gives the same."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("hdrh", reason="needs the bench extra")

from bench import hdr, measure, oplog, plots, records, recount, tables
from bench.worker import CODE, FATES, Ops
from bench.workloads import KINDS

pytestmark = pytest.mark.thorough

TIMEOUT_S = 2.0


def ops_of(rows: list[tuple[str, str, float, float, float]]) -> Ops:
    ops = Ops()
    for kind, fate, due, sent, ended in rows:
        ops.note(KINDS.index(kind), CODE[fate], due, sent, ended)
    return ops


def window(rows: list[tuple[str, str, float, float, float]]) -> records.Window:
    """What was due from second 1 to second 2."""
    return records.Window([ops_of(rows)], 1.0, 2.0, TIMEOUT_S)


def test_response_counts_from_due_service_from_sent_and_warm_up_not_at_all() -> None:
    seen = window(
        [
            ("read", "ok", 0.5, 0.5, 9.0),  # before the measured part
            ("read", "ok", 1.0, 1.2, 1.3),
            ("update", "timeout", 1.5, 1.5, 2.5),
            ("update", "refused", 1.6, 1.6, 1.601),
            ("update", "unsent", 1.7, 1.7, 1.7),
            ("read", "ok", 2.0, 2.0, 2.1),  # after it
        ]
    )
    found = records.figures_of(seen)
    read = found["read"]
    assert (read["due"], read["ok"], read["ops_s"]) == (1, 1, 1.0)
    times = [read[name]["p50_ms"] for name in records.TIMES]
    assert times == pytest.approx([300, 100, 200], rel=1e-3)
    update = found["update"]
    counts = [update[name] for name in ("due", "ok", "timeout", "refused", "unsent")]
    assert counts == [3, 0, 1, 1, 1]
    assert found["all"]["due"] == 4
    series = records.series_of(seen)["kinds"]
    assert sum(series["read"]["ok_s"]) * 0.25 == pytest.approx(1)
    assert sum(series["update"]["failed_s"]) * 0.25 == pytest.approx(3)


def test_what_is_answered_after_the_end_has_not_been_served_at_that_rate() -> None:
    late = [("read", "ok", 1.0 + i / 10, 1.0, 3.0 + i) for i in range(9)]
    early = [("read", "ok", 0.5, 0.5, 1.5)]  # due in the warm-up, done in the measured part
    seen = window([*early, *late])
    read = records.figures_of(seen)["read"]
    assert (read["ok"], read["ops_s"]) == (9, 1.0)
    assert sum(records.series_of(seen)["kinds"]["read"]["ok_s"]) * 0.25 == 1


@pytest.mark.parametrize("fate", [fate for fate in FATES if fate != "ok"])
def test_what_failed_counts_as_what_took_its_whole_timeout(fate: str) -> None:
    """A store that answers one of four at once, and refuses the others as soon, is not quick."""
    rows = [("read", fate if i % 4 else "ok", 1 + i / 100, 1 + i / 100, 1.001 + i / 100)
            for i in range(100)]  # fmt: skip
    read = records.figures_of(window(rows))["read"]
    assert read["response"]["p50_ms"] == pytest.approx(1_000 * TIMEOUT_S, rel=1e-3)
    assert records.failed_of(read) == 75
    shown = {f"{name}.p50_ms": read[name]["p50_ms"] for name in ("response", "service")}
    assert tables.latency(read, shown, "response.p50_ms") == "≥2,000"
    service = "1.00" if fate == "unsent" else "≥2,000"
    assert tables.latency(read, shown, "service.p50_ms") == service
    quick = records.figures_of(window(rows[:1]))["read"]
    assert tables.latency(quick, quick["response"], "max_ms") == "1.00"


def test_histograms_keep_three_digits_and_add_up() -> None:
    rng = random.Random(3)
    parts = [[rng.expovariate(200) for _ in range(3_000)] for _ in range(3)]
    summed = hdr.summed(hdr.encoded(hdr.of(part)) for part in parts)
    everything = sorted(value for part in parts for value in part)
    assert summed.get_total_count() == 9_000
    for at in (50, 99, 99.9):
        exact = everything[round(len(everything) * at / 100) - 1] * 1e3
        assert hdr.at_percents(summed, [at])[at] == pytest.approx(exact, rel=0.001)
    assert [at for at, _ in hdr.curve(hdr.of([0.001] * 150))][-2:] == [99, 100]


def test_a_percentile_is_not_told_from_too_few_values() -> None:
    assert records._tell([0.001] * 99, 99.0) is None
    assert records._tell([0.001] * 100, 99.0) == 1.0
    assert records._tell([0.001] * 999, 99.9) is None
    assert records._tell([0.001, 0.002], 100.0) == 2.0
    assert records._tell([], 50.0) is None


# --- Several repeats --------------------------------------------------------------------------


def result_of(parts: list[list[tuple[str, str, float, float, float]]], place: Path) -> Any:
    """A result of `run`, and its log."""
    repeats = []
    for rows in parts:
        seen = window(rows)
        found = {"ops": records.figures_of(seen), "series": records.series_of(seen)}
        repeats.append(found | {"log": oplog.write(place, [ops_of(rows)], 1.0)})
    config = {"seconds": 1.0, "timeout_s": TIMEOUT_S, "rate": 0.0}
    return {
        "bench": "run", "config": config, "repeats": repeats, "median": measure.middle(repeats),
    }  # fmt: skip


def calm(count: int, took: float = 0.001) -> list[tuple[str, str, float, float, float]]:
    return [("read", "ok", 1 + i / count, 1 + i / count, 1 + i / count + took)
            for i in range(count)]  # fmt: skip


def test_one_bad_repeat_of_three_is_not_hidden(tmp_path: Path) -> None:
    bad = [("read", "timeout", due, sent, sent + TIMEOUT_S) for _, _, due, sent, _ in calm(67)]
    slow = ("update", "ok", 1.0, 1.0, 1.882)
    result = result_of([calm(100), [*calm(33), *bad], [*calm(100), slow]], tmp_path)
    names, rows = tables.run(result)
    read, update, everything = (dict(zip(names, row, strict=True)) for row in rows)
    assert (read["ops"], read["failed"], read["max"]) == ("300", "22.3%", "≥2,000")
    assert read["p95"] == "≥2,000"
    assert update["max"] == "882"  # a kind that only one repeat has
    assert everything["ops"] == "301"
    picture = plots.throughput(result)
    bars = picture.figure.axes[1].patches
    assert sum(bar.get_height() for bar in bars) == 67
    top = max(max(line.get_ydata()) for line in plots.latency(result).figure.axes[0].get_lines())
    assert top == pytest.approx(2_000, rel=1e-3)


def test_one_repeat_has_no_spread(tmp_path: Path) -> None:
    names, rows = tables.run(result_of([calm(100)], tmp_path))
    assert dict(zip(names, rows[0], strict=True))["±"] == "–"


# --- Counted anew -----------------------------------------------------------------------------


def drawn(rng: random.Random, count: int) -> list[tuple[str, str, float, float, float]]:
    """Operations that end in all ways, some of them late."""
    rows = []
    for _ in range(count):
        due = rng.uniform(0.5, 2.1)
        fate = rng.choice(FATES) if rng.random() < 0.02 else "ok"
        sent = due + (rng.expovariate(1_000) if fate != "unsent" else 0.0)
        rows.append((rng.choice(KINDS[:3]), fate, due, sent, sent + rng.lognormvariate(-6, 1)))
    return rows


@pytest.mark.parametrize("count", [1, 7, 160, 3_000])
def test_the_log_gives_the_figures_that_were_printed(count: int, tmp_path: Path) -> None:
    rng = random.Random(count)
    result = result_of([drawn(rng, count + 2) for _ in range(3)], tmp_path)
    good, (_, lines) = recount.verify(result, tmp_path)
    assert good, lines
    assert lines[-1][0] == "all" or len(lines) == 1


def test_a_microsecond_more_or_less_is_no_other_figure(tmp_path: Path) -> None:
    # An engine in this process answers within some microseconds, and the log has whole ones.
    rng = random.Random(1)
    for _ in range(20):
        times = [(rng.uniform(1, 2), rng.uniform(8e-6, 3e-5)) for _ in range(5)]
        rows = [("read", "ok", due, due, due + took) for due, took in times]
        good, (_, lines) = recount.verify(result_of([rows], tmp_path), tmp_path)
        assert good, lines


def test_figures_that_leave_something_out_are_found(tmp_path: Path) -> None:
    rows = [*calm(100), *[("read", "unanswered", 1.5, 1.5, 4.0)] * 3]
    result = result_of([rows], tmp_path)
    assert recount.verify(result, tmp_path)[0]
    flattered = result_of([rows[:100]], tmp_path)
    flattered["repeats"][0]["log"] = result["repeats"][0]["log"]
    assert not recount.verify(flattered, tmp_path)[0]


def test_operations_that_were_due_and_are_in_no_log_are_missed(tmp_path: Path) -> None:
    result = result_of([calm(206)], tmp_path)
    result["config"]["rate"] = 206.0
    assert recount.verify(result, tmp_path)[0]
    result["config"]["rate"] = 814.0
    good, (_, lines) = recount.verify(result, tmp_path)
    assert not good
    assert lines[0][1] == "due by the rate"


def test_a_result_without_a_log_says_how_to_get_one(tmp_path: Path) -> None:
    result = result_of([calm(10)], tmp_path)
    del result["repeats"][0]["log"]
    with pytest.raises(recount.NotLogged, match="measure with --out"):
        recount.verify(result, tmp_path)
