"""The regression guard, and the counts that it compares."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from bench import guard
from bench.micro import counts, node_counts
from bench.micro.meters import Meter
from dynamo.core.node import Node
from tests.support import ROOT

pytestmark = pytest.mark.thorough

NAME = "get, 64 per frame"
needs_pinned_python = pytest.mark.skipif(bool(guard.obstacle()), reason=guard.obstacle())


@pytest.fixture
def baseline(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Limit the guard to one workload, and give it a temporary baseline."""
    monkeypatch.setattr(guard, "BASELINE", tmp_path / "counts.json")
    monkeypatch.setattr(guard, "ratios", list)
    monkeypatch.setattr(counts, "workloads", lambda: {NAME: partial(node_counts.measure, NAME)})
    return guard.BASELINE


@pytest.mark.heavy
@needs_pinned_python
def test_a_regression_of_three_percent_fails_until_the_baseline_is_saved(
    baseline: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert guard.main(["--save"]) == guard.main([]) == 0
    before = json.loads(baseline.read_text())[NAME]
    # A get is two messages, and an iteration of an empty loop is three bytecodes.
    iterations_per_message = 0.03 * before["bytecodes"] / 2 / 3
    step = Node.step

    def slower_step(node: Node, now_ms: int, inbox: list[Any], wall_ms: int) -> Any:
        for _ in range(round(iterations_per_message * len(inbox))):
            pass
        return step(node, now_ms, inbox, wall_ms)

    with monkeypatch.context() as patches:
        patches.setattr(Node, "step", slower_step)
        assert guard.main([]) == 1
        assert "bytecodes rose" in capsys.readouterr().out
        assert guard.main(["--save"]) == 0
    after = json.loads(baseline.read_text())[NAME]
    assert 1.03 <= after["bytecodes"] / before["bytecodes"] < 1.04


@pytest.mark.parametrize(
    ("before", "after", "change"),
    [
        (1000, 1029.9, ""),
        (1000, 970.1, ""),
        (1000, 1030, "rose"),
        (1000, 970, "fell"),
        (0, 0, ""),
        (0, 1, "rose"),
    ],
)
@pytest.mark.parametrize("unit", ["bytecodes", "calls"])
def test_a_count_must_stay_within_three_percent_in_both_directions(
    unit: str, before: float, after: float, change: str
) -> None:
    same = {"bytecodes": 5.0, "calls": 5.0}
    changes = guard.differences(same | {unit: before}, same | {unit: after})
    assert [text.split()[:2] for text in changes] == ([[unit, change]] if change else [])


@pytest.mark.parametrize(
    ("saved", "has_passed"), [([NAME], True), ([], False), ([NAME, "removed"], False)]
)
def test_the_baseline_must_have_exactly_the_workloads(
    baseline: Path, monkeypatch: pytest.MonkeyPatch, saved: list[str], has_passed: bool
) -> None:
    monkeypatch.setattr(counts, "count", lambda _: {"calls": 1.0})
    baseline.write_text(json.dumps({name: {"calls": 1.0} for name in saved}))
    assert guard.check_counts() == has_passed


@pytest.mark.parametrize("arguments", [[], ["--save"]])
def test_another_python_is_an_error(
    baseline: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str]
) -> None:
    monkeypatch.setattr(guard, "PYTHON", (3, 0))
    with pytest.raises(SystemExit) as refused:
        guard.main(arguments)
    assert refused.value.code == 2
    assert not baseline.exists()


@needs_pinned_python
def test_calls_of_python_and_c_functions_are_counted() -> None:
    def work() -> None:
        sorted(bytearray(len([])))

    def workload(meter: Meter) -> int:
        meter.start()
        work()
        meter.stop()
        return 1

    assert counts.count(workload)["calls"] == 5  # with `work` and `stop`


@pytest.mark.heavy
@needs_pinned_python
def test_counts_depend_neither_on_the_hash_seed_nor_on_earlier_workloads() -> None:
    def rows(seed: str, *names: str) -> list[str]:
        command = [sys.executable, "-m", "bench.micro.counts", *names]
        environment = os.environ | {"PYTHONHASHSEED": seed}
        printed = subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
        return printed.splitlines()

    names = ("nodes: put with TTL, 64", "client: tasks_get", "nodes: 32 readers")
    first = rows("1", *names)
    assert len(first) == len(names)
    assert rows("2", "nodes: put, 1", *names)[1:] == first
