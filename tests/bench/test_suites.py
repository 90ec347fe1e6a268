"""`python -m bench`: fault timelines, sweeps, arguments, and short runs on real rings."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from bench import __main__ as command
from bench.common.stores import STORES
from bench.faults import timeline
from bench.load import hot_keys, measure, sweep
from dynamo.bench.results import plots
from dynamo.bench.results.hdr import LEVELS
from dynamo.bench.workloads import files as workloads

pytestmark = pytest.mark.thorough

pytest.importorskip("hdrh", reason="needs the bench extra")

NODES = ["n1", "n2", "n3"]


# --- Faults -------------------------------------------------------------------------------------


@pytest.mark.parametrize("preset", timeline.PRESETS)
def test_presets_bring_everything_back_within_the_run(preset: str) -> None:
    steps = timeline.parse(preset, NODES, 12.0)
    assert [step.at_s for step in steps] == sorted(step.at_s for step in steps)
    assert steps[0].at_s > 0
    assert steps[-1].at_s < 12
    assert steps[-1].verb in (*timeline.ENDING, "burst")
    if preset == "rolling":
        assert [(s.verb, *s.nodes) for s in steps] == [
            (verb, name) for name in NODES for verb in ("stop", "start")
        ]


def test_custom_steps_are_sorted_by_time() -> None:
    steps = timeline.parse("start n3 @ 7.5s; kill n3 @ 5; partition n1,n2 @ 8s;heal@9", NODES, 10)
    assert [(s.at_s, s.verb, s.nodes) for s in steps] == [
        (5, "kill", ("n3",)),
        (7.5, "start", ("n3",)),
        (8, "partition", ("n1", "n2")),
        (9, "heal", ()),
    ]
    assert timeline.parse("", NODES, 10) == []


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("kil n3 @ 5s", "not a fault"),
        ("kill @ 5s", "not a fault"),
        ("heal n1 @ 5s", "not a fault"),
        ("kill n3", "not a fault"),
        ("kill n9 @ 5s", "no node 'n9'"),
        ("kill n3 @ 50s", "after the run"),
    ],
)
def test_an_invalid_timeline_is_rejected(text: str, words: str) -> None:
    with pytest.raises(timeline.FaultError, match=words):
        timeline.parse(text, NODES, 10.0)


# --- Sweeps -------------------------------------------------------------------------------------


def step(offered: float, served: float, p99_ms: float) -> dict[str, Any]:
    row = {"ops_s": offered * served, "due": offered * 2, "response": {"p99_ms": p99_ms}}
    return {"offered_s": offered, "seconds": 2.0, "ops": {"all": row}}


def test_the_knee_is_the_last_rate_before_the_first_miss() -> None:
    low = [step(100, 1, 2), step(200, 1, 3), step(400, 1, 15)]
    assert sweep.knee([*low, step(800, 0.9, 15)]) == 400
    assert sweep.knee([*low, step(800, 1, 50), step(1600, 1, 3)]) == 400
    assert sweep.knee([step(100, 0.5, 2)]) is None


def test_sweep_rates_are_geometric() -> None:
    assert sweep.rates(100, 800, 4) == pytest.approx([100, 200, 400, 800])


# --- The command, with a real ring --------------------------------------------------------------


@pytest.mark.parametrize(
    "words",
    [
        "run --rate 100",
        "run a --rate 100 --in-flight 5",
        "run a --ops 5",
        "run a --levels 2 ",
        "run a --levels 1/1 --r 1",
        "run a --png",
        "sweep a --steps 1",
        "peers --in-flight 0",
        "run a --set n",
    ],
)
def test_conflicting_arguments_are_rejected(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as refused:
        command.main(words.split())
    assert refused.value.code == command.USAGE
    assert "usage:" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("run nope", "unknown workload or file 'nope'"),
        ("sweep a --from 10 --to 5", "--from must be below --to"),
        ("run a --faults sabotage", "'sabotage' is not a fault"),
        ("peers --stores oracle", "unknown store 'oracle'"),
        ("peers --workloads cart", "only dynamo has"),
        ("report /no/such/file", "No such file"),
    ],
)
def test_usage_errors_name_the_cause(
    words: str, text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert command.main(words.split()) == command.USAGE
    assert text in capsys.readouterr().err


def test_the_list_names_everything(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["list"]) == 0
    shown = capsys.readouterr().out
    assert all(f"  {name} " in shown for name in [*workloads.names(), *STORES])
    assert command.main(["list", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["faults"] == list(timeline.PRESETS)


@pytest.mark.parametrize("late_s", [1, 60])
def test_a_node_that_is_back_long_after_the_run_is_drawn(late_s: int) -> None:
    # As older files have it: without what was due, and without histograms.
    interval = {"ok_s": [100.0] * 4, "failed_s": [0.0] * 4} | {name: [None] * 4 for name in LEVELS}
    marks = [{"at_s": 0.4, "what": "kill n3"}, {"at_s": late_s, "what": "start n3"}]
    series = {"every_s": 0.25, "kinds": {"read": interval}}
    result = {"repeats": [{"series": series, "marks": marks}]}
    for draw in (plots.throughput, plots.latency, plots.availability):
        assert "<svg" in draw(result).svg()  # warnings are errors


@pytest.mark.heavy
@pytest.mark.net
def test_a_short_open_loop_through_a_fault_is_measured_checked_and_drawn(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(measure, "NOOP_SECONDS", 0.1)
    words = "run f --rate 250 --seconds 1 --warm-up 0.2 --repeats 1 --durability memory --keys 60"
    words = f"{words} --out {tmp_path}"
    faults = ["--faults", "kill n3 @ 0.4s; start n3 @ 0.6s"]
    code = command.main([*words.split(), *faults])
    shown = capsys.readouterr().out
    assert code in (command.OK, command.NOT_VALID)  # a busy machine may send late
    assert "Data check: no errors" in shown
    result = json.loads((tmp_path / "result.json").read_text())
    each = result["repeats"][0]
    assert each["ops"]["all"]["due"] > 150
    assert [mark["what"] for mark in each["marks"]][:2] == ["kill n3", "start n3"]
    assert each["check"]["keys"] == 60
    assert each["balance"]["join"]["copies_moved"] >= each["balance"]["join"]["ideal"]
    assert command.report_of(result).tables[0].rows[0][0] == "read"
    page = (tmp_path / "report.html").read_text()
    assert page.count("<svg") == 6
    assert "http" not in page.replace("http://www.w3.org/", "")  # names of formats, not fetched
    assert "Availability during faults" in page
    assert command.main(["verify", str(tmp_path)]) == command.OK
    assert "within 1%" in capsys.readouterr().out


@pytest.mark.heavy
@pytest.mark.net
def test_a_closed_loop_of_carts_keeps_every_item(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(measure, "NOOP_SECONDS", 0.1)
    monkeypatch.setenv("DYNAMO_URL", "not even a URL")
    words = "run cart --in-flight 8 --seconds 0.6 --warm-up 0 --repeats 1 --durability memory"
    assert command.main([*words.split(), "--keys", "20", "--json"]) in (0, command.NOT_VALID)
    out, err = capsys.readouterr()
    assert "DYNAMO_URL is ignored" in err
    result = json.loads(out)
    assert result["good"]
    assert result["repeats"][0]["check"]["writes"] > 20


@pytest.mark.heavy
@pytest.mark.net
def test_scale_reads_back_a_directly_filled_ring(capsys: pytest.CaptureFixture[str]) -> None:
    words = "scale --nodes 2 --keys 300 --seconds 0.1 --repeats 1 --json"
    assert command.main(words.split()) == command.OK
    (row,) = command.report_of(json.loads(capsys.readouterr().out)).tables[0].rows
    assert row[1:3] == ["2", "300"]
    assert "0" not in row


def test_scale_rejects_an_unknown_engine_before_it_measures(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit) as exited:
        command.main(["scale", "--nodes", "1", "--keys", "10", "--engines", "sqlite,sqllite"])
    assert exited.value.code == 2
    assert "Starting" not in capsys.readouterr().err


# --- Hot keys -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("hot", "good"),
    [
        ({}, True),
        ({"per_s": 49}, False),
        ({"errors": {"Overtaken": 1}}, False),
        ({"miscount": 1}, False),
    ],
)
def test_hot_key_goal_needs_half_the_throughput_without_errors(hot: dict, good: bool) -> None:
    side = {"per_s": 100, "ok": 100, "errors": {}, "miscount": 0}
    pair = {"separate": side, "hot": side | {"per_s": 50} | hot}
    assert hot_keys.summary("put", [pair, pair])["good"] is good


@pytest.mark.heavy
@pytest.mark.net
def test_hot_key_suite_measures_each_write_on_both_sides(
    capsys: pytest.CaptureFixture[str],
) -> None:
    pytest.importorskip("django")
    options = "--nodes 1 --processes 2 --in-flight 2 --seconds 0.1 --repeats 1 --timeout 10"
    code = command.main(["hot", *options.split(), "--json"])
    result = json.loads(capsys.readouterr().out)
    assert code == (0 if result["good"] else 1)
    assert [each["write"] for each in result["writes"]] == list(hot_keys.WRITES)
    for each in result["writes"]:
        assert each["separate"]["errors"] == {}
        assert each["separate"]["miscount"] == 0
        assert min(each["separate"]["ok"], each["hot"]["ok"]) > 0
    assert len(command.report_of(result).verdicts) > 0
