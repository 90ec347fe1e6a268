"""The suite `cold-reads`."""

from __future__ import annotations

import json
import shutil
import subprocess

import pytest

from bench import __main__ as command
from bench.manual import checks, tables
from bench.peers import cold_reads
from dynamo.bench.results.document import document

pytestmark = pytest.mark.thorough


def verdicts(**changes):
    """Return the texts of the goals that are missed."""
    good = {"gets": 100, "disk_reads": 100, "failed": 0, "wrong": 0, "ops_s": 5_000}
    good |= {"alone_ms": 0.5, "beside_ms": 2.0}
    rounds = {"dynamo": [good | changes], cold_reads.BASE: [good]}
    result = document("cold-reads", cold_reads.Config(), about="", rounds=rounds, missing={})
    return [text for is_met, text in cold_reads.report(result).verdicts if not is_met]


def test_a_result_that_meets_the_goals_passes():
    assert verdicts() == []


@pytest.mark.parametrize("change", [{"wrong": 1}, {"failed": 1}, {"beside_ms": 2.6}])
def test_each_missed_goal_is_reported(change):
    assert len(verdicts(**change)) == 1


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
def test_a_store_that_fits_in_the_cache_gives_an_invalid_result(capsys):
    if subprocess.run(
        ["strace", "-fqq", "--seccomp-bpf", "-e", "trace=pread64", "true"]
    ).returncode:
        pytest.skip("tracing is not permitted")
    options = "--stores dynamo --engine sqlite --keys 4 --size 10 --seconds 0.5 --repeats 2"
    assert command.main(["cold-reads", *options.split(), "--json"]) != 0
    result = json.loads(capsys.readouterr().out)
    assert checks.cold_reads(result) == ""
    assert all(each["gets"] > 0 for each in result["rounds"]["dynamo"])
    assert not result["valid"]
    assert "with SQLite" in " ".join(tables.slow_reads(result, result)["slow-reads"].split())
