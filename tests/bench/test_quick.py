"""The quick closed loop, the microbenchmarks and CPU accounting."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from dataclasses import replace

import pytest

from bench import __main__ as command
from bench.common import machine
from bench.load import quick
from bench.micro import components as micro
from dynamo.bench.results.hdr import Latencies
from dynamo.bench.workloads.values import CorruptValue

SHORT = quick.Config(in_flight=8, seconds=None, ops=50)


def test_percentiles_use_the_nearest_rank() -> None:
    times = Latencies.of([0.04, 0.01, 0.03, 0.02])
    assert [times.at(at) for at in (1, 25, 26, 50, 75, 99, 100)] == [10, 10, 20, 20, 30, 40, 40]
    assert Latencies.of(n / 1000 for n in range(1, 101)).at(99) == 99
    assert Latencies.of(n / 1000 for n in range(1, 1001)).at(99.9) == 999


def test_repeats_are_combined_by_median_except_for_the_maximum() -> None:
    repeats = [
        {"ops_s": rate, "p50_ms": p50, "max_ms": 9 * p50}
        for rate, p50 in [(90, 3), (100, 1), (120, 2)]
    ]
    assert quick.medians(repeats) == {"ops_s": 100, "p50_ms": 2, "max_ms": 27, "spread": 0.3}


def test_cpu_time_and_child_processes_are_found() -> None:
    before = machine.cpu_seconds(os.getpid())
    while machine.cpu_seconds(os.getpid()) < before + 0.02:
        sum(range(10_000))
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        assert child.pid in machine.descendants(os.getpid())
        assert child.stdin
        child.stdin.write(b"\n")
    assert machine.cpu_seconds(child.pid) == 0


# --- The load, against a client made of a dict ------------------------------------------------


class DictClient:
    """An asyncio client backed by a dict, which corrupts the key `corrupt_key`."""

    def __init__(self, corrupt_key: str = "") -> None:
        self.data: dict[str, bytes] = {}
        self.corrupt_key = corrupt_key

    async def put(self, key: str, value: bytes) -> None:
        await asyncio.sleep(0)
        self.data[key] = b"rotten" if key == self.corrupt_key else value

    async def get(self, key: str) -> bytes | None:
        await asyncio.sleep(0)
        return self.data.get(key)


def test_a_run_by_count_puts_and_gets_that_many_after_the_warm_up() -> None:
    client = DictClient()
    result = asyncio.run(quick.puts_and_gets(client, SHORT))
    assert [result[op]["ops"] for op in ("put", "get")] == [50, 50]
    assert len(client.data) == quick.WARM_UP_OPS_MIN + 50
    assert {len(value) for value in client.data.values()} == {100}


def test_a_run_by_time_ends_by_time() -> None:
    load = replace(SHORT, ops=None, seconds=0.1)
    result = asyncio.run(quick.puts_and_gets(DictClient(), load))
    assert result["put"]["ops"] > 8
    assert result["get"]["ops"] > 8


@pytest.mark.parametrize("lost", [False, True])
def test_a_wrong_or_missing_value_ends_the_run(lost: bool) -> None:
    client = DictClient(corrupt_key="bench-210")

    async def get(key: str) -> bytes | None:
        return None if lost and key == client.corrupt_key else client.data[key]

    client.get = get  # type: ignore[method-assign]
    with pytest.raises(CorruptValue, match="bench-210"):
        asyncio.run(quick.puts_and_gets(client, SHORT))


# --- The command ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "words",
    [
        "run --nodes 0",
        "run --nodes 1000",
        "run --seconds 1e9",
        "run --seconds 1 --ops 5",
        "run --durability most",
        "run --size 0",
        "run --in-flight x",
        "",
    ],
)
def test_out_of_range_arguments_are_rejected(
    words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as refused:
        command.main(words.split())
    assert refused.value.code == 2
    assert "usage:" in capsys.readouterr().err


@pytest.mark.heavy
def test_micro_measures_every_piece(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["micro", "--seconds", "0.001", "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    names = [row["name"] for row in result["pieces"]]
    assert len(names) == len(set(names)) == len(micro.all_cases())
    assert all(0 < row["best_us"] <= row["median_us"] for row in result["pieces"])
    assert "step: get" in str(command.report_of(result))


@pytest.mark.net
def test_toll_lets_clients_and_bare_sockets_read_the_same(
    capsys: pytest.CaptureFixture[str],
) -> None:
    words = "toll --nodes 2 --seconds 0.05 --rounds 1"
    assert command.main([*words.split(), "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    for kind, unit in (("one", "us"), ("many", "s")):
        bare, client = (result[f"{kind}_{side}_{unit}"] for side in ("bare", "client"))
        assert result[f"{kind}_ratio"] == pytest.approx(client / bare, abs=0.01)
    assert "2-node ring" in str(command.report_of(result))


@pytest.mark.net
def test_a_short_run_on_a_real_ring(capsys: pytest.CaptureFixture[str]) -> None:
    words = "run --nodes 3 --durability memory --in-flight 16 --ops 300 --repeats 1 --json"
    assert command.main(words.split()) == 0
    result = json.loads(capsys.readouterr().out)
    assert result["config"]["ops"] == 300
    assert result["versions"]["pyzmq"] != "missing"
    assert result["machine"]["cores"] >= 1
    assert result["commit"]
    assert result["median"]["put"]["ops"] == 300
    assert result["median"]["get"]["cpu_us_nodes"] >= 0
    assert "16 in flight" in str(command.report_of(result))
