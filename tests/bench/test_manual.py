"""`python -m bench manual`, which measures the manual's results and writes them to its pages."""

from __future__ import annotations

import json
import shutil

import pytest

from bench import __main__ as command
from bench import arguments
from bench.common.machine import ROOT
from bench.manual import checks, pages, parts, processes, suite, tables
from bench.manual.parts import PARTS, Part, Run

pytestmark = pytest.mark.thorough


def marked(folder=ROOT):
    """Return the text after each mark in the pages."""
    texts = [(folder / page).read_text("utf-8") for page in pages.PAGES]
    matches = [match for text in texts for match in pages.MARKED.finditer(text)]
    return {match[2]: match[0].removeprefix(match[1]).rstrip("\n") for match in matches}


def manual(out, *words):
    return command.main(["manual", "--fast", "--out", str(out), *words])


@pytest.fixture
def measured(monkeypatch, tmp_path):
    """Replace the parts and pages with two small ones. Returns the commands that have run."""
    commands = []

    def measure(run, *_):
        commands.append(run.command)
        return {"number": len(commands)}

    def part(name):
        return Part(1, [Run(name, "", "")], lambda result: {name: f"Run {result['number']}."})

    names = ["conditions", "environment", "commands", "features", "gateway"]
    text = "".join(f"<!-- measured: {name} -->\n\nold\ntext\n\nkept\n\n" for name in names)
    (tmp_path / "README.md").write_text(text)
    monkeypatch.setattr(pages, "ROOT", tmp_path)
    monkeypatch.setattr(pages, "PAGES", pages.PAGES[:1])
    monkeypatch.setattr(suite, "PARTS", {name: part(name) for name in names[3:]})
    monkeypatch.setattr(suite, "_missing", list)
    monkeypatch.setattr(suite, "OTHERS_BUSY_MAX", float("inf"))
    monkeypatch.setattr(processes, "measure", measure)
    monkeypatch.setattr(command.hdr, "require", lambda *_: None)
    return commands


def fail_on_gateway(monkeypatch, error):
    measure = processes.measure

    def failing(run, *rest):
        if run.command == "gateway":
            raise error
        return measure(run, *rest)

    monkeypatch.setattr(processes, "measure", failing)


@pytest.mark.parametrize("is_fast", [False, True])
def test_every_command_of_a_suite_is_valid(is_fast):
    commands = [run.words(is_fast) for part in PARTS.values() for run in part.runs]
    for _, *words in commands:
        assert arguments.parse([*words, "--out", "folder", "--png"]).command == words[0]


def test_the_methods_page_lists_the_commands_that_run():
    assert marked()["commands"] == parts.commands_table()


def test_only_the_marked_text_is_replaced(measured, tmp_path, capsys):
    assert manual(tmp_path / "out") == 0
    text = (tmp_path / "out/pages/README.md").read_text()
    assert (text.count("old\n"), text.count("kept\n")) == (0, 5)
    assert marked(tmp_path / "out/pages")["gateway"] == "Run 2."
    assert "Run 2." in capsys.readouterr().out
    assert marked(tmp_path)["gateway"] == "old\ntext"


def test_an_interrupted_run_continues_with_the_unfinished_part(measured, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        fail_on_gateway(patch, KeyboardInterrupt)
        assert manual(tmp_path) == 130
    assert not (tmp_path / "pages").exists()
    assert manual(tmp_path) == 0
    assert measured == ["features", "gateway"]


def test_one_part_can_be_measured_again(measured, tmp_path):
    manual(tmp_path)
    assert manual(tmp_path, "--only", "features") == 0
    blocks = marked(tmp_path / "pages")
    assert (blocks["features"], blocks["gateway"]) == ("Run 3.", "Run 2.")


def test_a_partial_update_keeps_the_other_results_and_their_conditions(measured, tmp_path):
    assert manual(tmp_path / "out", "--only", "features") == 0
    assert not (tmp_path / "out/pages").exists()
    assert manual(tmp_path / "out", "--only", "features", "--partial") == 0
    blocks = marked(tmp_path / "out/pages")
    assert blocks["features"] == "Run 2."
    assert blocks["gateway"] == blocks["conditions"] == "old\ntext"


def test_an_interrupted_repeat_keeps_the_earlier_result(measured, tmp_path, monkeypatch):
    manual(tmp_path)
    fail_on_gateway(monkeypatch, KeyboardInterrupt)
    assert manual(tmp_path, "--only", "gateway") == 130
    assert manual(tmp_path) == 0


def test_a_failed_part_leaves_the_pages_unchanged(measured, tmp_path, monkeypatch, capsys):
    fail_on_gateway(monkeypatch, processes.RunFailed("wrong data"))
    assert manual(tmp_path) == 1
    assert "--only gateway" in capsys.readouterr().err
    assert not (tmp_path / "pages").exists()


def test_a_part_from_another_release_is_measured_again(measured, tmp_path):
    manual(tmp_path)
    record = json.loads((tmp_path / "features/part.json").read_text())
    record["conditions"]["dynamo"] = "0.1.0"
    (tmp_path / "features/part.json").write_text(json.dumps(record))
    manual(tmp_path)
    assert measured == ["features", "gateway", "features"]


@pytest.mark.parametrize("result", [{"valid": False}, {"rows": [{"cpu": {"others_busy": 1e9}}]}])
def test_a_doubtful_result_is_reported(measured, tmp_path, monkeypatch, result):
    monkeypatch.setattr(suite, "OTHERS_BUSY_MAX", 1e6)
    monkeypatch.setattr(processes, "measure", lambda *_: {"number": 1} | result)
    assert manual(tmp_path) == 5


def test_the_current_results_reproduce_the_pages(tmp_path):
    (plot := tmp_path / "plot.png").write_bytes(b"plot")
    pages.update(marked(), [plot], tmp_path)
    assert [x for x in pages.PAGES if (tmp_path / x).read_bytes() != (ROOT / x).read_bytes()] == []
    assert (tmp_path / pages.PERFORMANCE).with_name("plot.png").read_bytes() == b"plot"


def test_a_mark_without_a_result_is_an_error(tmp_path):
    with pytest.raises(ValueError, match="'throughput'"):
        pages.update({name: "" for name in marked() if name != "throughput"}, [], tmp_path)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("check", "good", "change"),
    [
        (checks.all_stores, {"missing": {}}, {"missing": {"etcd": "not installed"}}),
        (checks.peers, {"missing": [], "good": True, "cells": []}, {"good": False}),
        (
            checks.peers,
            {"missing": [], "good": True, "cells": []},
            {"cells": [{"marks": ["stalled"]}]},
        ),
        (checks.growth, {"good": False, "failed": 0, "wrong": 0}, {"wrong": 1}),
        (
            checks.cold_reads,
            {"good": False, "rounds": {"dynamo": [{"failed": 0, "wrong": 0}]}},
            {"rounds": {"dynamo": [{"failed": 0, "wrong": 1}]}},
        ),
        (
            checks.soak,
            {"converged": True, "calls": {"failed": 0}, "errors": {}, "good": True},
            {"errors": {"WrongValue": 1}},
        ),
        (
            checks.soak,
            {"converged": True, "calls": {"failed": 0}, "errors": {}, "good": True},
            {"good": False},
        ),
    ],
)
def test_wrong_or_missing_data_is_rejected_but_a_missed_goal_is_not(check, good, change):
    assert check(good) == ""
    assert check(good | change)


def test_the_readme_repeats_rows_of_the_table_of_faults():
    def rows(role, **phase):
        return [{"store": x, "role": role, "faulty": phase} for x in tables.COMPARED]

    slow = rows("leader", ok=59, failed=41, p99_ms=1000)
    slow += rows("follower", ok=999, failed=1, p99_ms=7.31)
    down = rows("both followers", ok=100, failed=0, p99_ms=204.2)
    blocks = tables.slow_member({"rows": slow}, {"rows": down})
    lines = blocks["slow-member"].splitlines()
    assert [x.split(" | ")[1] for x in lines[2:]] == [
        "<1% of calls failed, p99 7.3 ms",
        "41% of calls failed",
        "no calls failed, p99 204 ms",
    ]
    assert blocks["faults"].splitlines() == lines[:2] + lines[3:]


@pytest.mark.heavy
@pytest.mark.net
def test_a_real_part_is_measured_and_formatted(tmp_path):
    result = processes.measure(PARTS["gateway"].runs[0], True, tmp_path)
    names = [line.split("|")[1] for line in tables.gateway(result)["gateway"].splitlines()]
    assert names == [line.split("|")[1] for line in marked()["gateway"].splitlines()]


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.timeout(1_800)
@pytest.mark.skipif(not shutil.which("etcd"), reason="needs the other stores")
def test_every_mark_gets_a_result(tmp_path):
    assert manual(tmp_path) in (0, 5)
    assert marked(tmp_path / "pages").keys() == marked().keys()
