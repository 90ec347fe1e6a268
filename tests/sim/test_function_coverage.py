"""`dynamo sim run --coverage` reports the functions of the core that no seed ran."""

from __future__ import annotations

import json
import sys
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dynamo.cli.main import main
from dynamo.sim.campaigns.function_coverage import (
    CORE,
    CallRecorder,
    FunctionCoverage,
    implemented_functions,
)
from dynamo.sim.campaigns.jobs import Job, Outcome
from dynamo.sim.campaigns.totals import CampaignTotals
from dynamo.sim.campaigns.worker_pool import run_job
from dynamo.sim.runs.profiles import short
from tests.support import ROOT

pytestmark = pytest.mark.thorough

MODULE = """
import abc, functools, typing

class Shape(typing.Protocol):
    def area(self): ...
    def name(self):
        "Return the name."

class Base:
    @abc.abstractmethod
    def declared(self): return 0
    def required(self): raise NotImplementedError
    def optional(self): pass
    def rejected(self): raise ValueError("read-only")
    @property
    def size(self): return 1

@typing.overload
def outer(x: int) -> int: ...
def outer(x):
    def inner(): return [y for y in map(lambda z: z, [x])]
    def unused(): return 2
    return inner()

@functools.cache
def cached(): return 3

def generator(): yield 4
"""
DEFINED = ("Base.rejected", "Base.size", "outer", "outer.inner", "outer.unused", "cached")


def load(file: str) -> dict[str, Any]:
    scope: dict[str, Any] = {}
    exec(compile(MODULE, file, "exec", dont_inherit=True), scope)
    return scope


def test_only_named_functions_with_an_implementation_are_counted() -> None:
    expected = {f"sub/a.py:{name}" for name in (*DEFINED, "generator")}
    assert implemented_functions({"sub/a.py": MODULE}) == expected


def test_recorded_names_match_the_names_of_the_definitions() -> None:
    module = load("/package/sub/a.py")
    with CallRecorder("/package") as calls:
        results = module["Base"]().size, module["outer"](5), module["cached"]()
        assert (*results, *module["generator"]()) == (1, [5], 3, 4)
    coverage = FunctionCoverage(implemented_functions({"sub/a.py": MODULE}), calls.functions())
    assert coverage.missed == ["sub/a.py:Base.rejected", "sub/a.py:outer.unused"]
    assert coverage.run == 5


def test_calls_are_recorded_only_in_the_directory_and_the_block() -> None:
    first, second, outside = map(load, ("/package/a.py", "/package/b.py", "/package2/c.py"))
    tracer = sys.gettrace()
    with CallRecorder("/package") as calls:
        for module in (first, second, outside):
            module["cached"]()
    first["outer"](1)
    assert calls.functions() == {"a.py:cached", "b.py:cached"}
    assert sys.gettrace() is tracer


def test_each_recorder_sees_a_function_that_an_earlier_one_recorded() -> None:
    base = load("/package/a.py")["Base"]()
    for _ in range(3):
        with CallRecorder("/package") as calls:
            assert base.size == 1
        assert calls.functions() == {"a.py:Base.size"}


def test_coverage_merges_all_seeds_and_separates_functions_that_ran_only_on_import() -> None:
    totals = CampaignTotals()
    totals.add(Outcome(0, functions=["a", "<lambda>"]))
    totals.add(Outcome(1, functions=["b"]))
    coverage = FunctionCoverage({*"abcde"}, totals.functions, {"b", "c", "<module>"})
    assert coverage.plain() == {"functions": 5, "run": 2, "import_only": ["c"], "missed": [*"de"]}
    assert coverage.summary() == "2 of 5 ran, 1 ran only on import, 2 did not run"


def test_functions_that_the_swarm_does_not_reach_and_their_tests_exist() -> None:
    table = tomllib.loads(Path(__file__).with_name("not_reached_by_swarm.toml").read_text("utf-8"))
    rows = [row for section in table.values() for row in section.items()]
    functions = {name for _, names in rows for name in names}
    files = {name.partition(":")[0] for name in functions}
    sources = {file: Path(CORE, file).read_text("utf-8") for file in files}
    assert functions
    assert functions - implemented_functions(sources) == set()
    for test, _ in rows:
        file, name = test.split("::")
        assert f"\ndef {name}(" in (ROOT / file).read_text("utf-8"), f"{test} does not exist"


@pytest.mark.invariant("I16")
@pytest.mark.quick
def test_recording_does_not_change_the_digest() -> None:
    job = Job(1, draw=replace(short(1), load_ms=200, kinds=()))
    plain, recorded = run_job(job), run_job(replace(job, coverage=True))
    assert plain.digest
    assert recorded.digest == plain.digest
    assert plain.functions == []
    assert "node.py:Node.__init__" in recorded.functions


@pytest.mark.heavy
@pytest.mark.net
def test_campaign_reports_the_functions_that_its_workers_ran(
    capsys: pytest.CaptureFixture[str],
) -> None:
    command = ["sim", "run", "--seeds", "1", "--profile", "short", "--coverage"]
    assert main([*command, "--json"]) == 0
    coverage = json.loads(capsys.readouterr().out)["coverage"]
    not_run = coverage["missed"] + coverage["import_only"]
    assert coverage["run"] + len(not_run) == coverage["functions"]
    assert "node.py:Node.__init__" not in not_run
    assert "values/web_session.py:merge" in coverage["missed"]  # this profile has no web sessions
    assert "cluster/buckets.py:_choice" in coverage["import_only"]

    assert main(command) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.strip() for line in lines if ".py:" in line] == not_run
    assert any(f"{coverage['run']:,} of {coverage['functions']:,} ran" in line for line in lines)
