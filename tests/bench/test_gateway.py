"""The suite `gateway`: its data check, its verdict, and a run at its smallest size."""

from __future__ import annotations

import asyncio

import pytest

from bench import __main__ as command
from bench.gateway import suite
from bench.gateway.load import Dataset
from bench.peers.servers import binary
from dynamo.bench.workloads.values import CorruptValue
from tests.bench.run_suite import run

pytestmark = pytest.mark.thorough


class FirstWriteWins(dict):
    """A client whose store ignores overwrites and increments."""

    async def put(self, key, value):
        self.setdefault(key, value)

    async def get(self, key):
        return self[key]

    async def get_batch(self, keys):
        return [self[key] for key in keys]

    async def increment(self, key):
        return b"1"


@pytest.mark.parametrize("operation", ["get", "batch", "increment"])
def test_a_lost_write_is_detected(operation):
    data, clients = Dataset(keys=4, size=20), [FirstWriteWins()] * 2
    asyncio.run(data.once_per_key("set", clients))
    assert len(asyncio.run(data.closed_loop(operation, clients, 0))) == 2
    asyncio.run(data.once_per_key("set", clients))
    with pytest.raises(CorruptValue):
        asyncio.run(data.closed_loop(operation, clients, 0))


@pytest.mark.parametrize(("set_us", "good"), [((40, 50, 90), True), ((40, 60, 90), False)])
def test_the_median_ratio_of_each_operation_must_meet_the_goal(capsys, monkeypatch, set_us, good):
    async def rounds(*_):
        others = dict.fromkeys(("requests_s", "p50_ms", "p99_ms", "client_us", "nodes_us"), 1)
        costs = {
            ("get", "http"): (100, 100, 100),
            ("get", "listener"): (20, 25, 50),
            ("set", "http"): (100, 100, 100),
            ("set", "listener"): set_us,
        }
        return {
            suite.Case(operation, suite.IN_FLIGHT, name): [others | {"server_us": n} for n in each]
            for (operation, name), each in costs.items()
        } | {suite.Case("get", 1, "http"): [others | {"server_us": 500}]}

    monkeypatch.setattr(suite, "_rounds", rounds)
    monkeypatch.setattr(suite, "absent", lambda *_: "not installed")
    result = run(capsys, ["gateway"])
    assert result["good"] == good
    assert result["ratios"]["get"] == {"median": 4, "min": 2, "max": 5}
    assert any("Redis was skipped" in note for note in command.report_of(result).notes)


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.timeout(300)
def test_real_servers_are_measured_with_checked_replies(capsys):
    pytest.importorskip("uvicorn", reason="needs the web extra")
    words = "gateway --durability interval --keys 100 --seconds 0.1 --repeats 1"
    cells = run(capsys, words.split())["cells"]
    expected = {*suite.NAMES} - (set() if binary("redis-server") else {"redis"})
    assert {cell["contender"] for cell in cells} == expected
    assert {cell["operation"] for cell in cells} == {*suite.OPERATIONS}
