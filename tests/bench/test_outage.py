"""`bench outage`: its verdicts, and a short run on real nodes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from bench import arguments
from bench.faults import outage
from bench.faults.traffic import Traffic
from bench.results import recount
from tests.support.fakes.measurements import ops_of

pytestmark = pytest.mark.thorough


def result(**changed: Any) -> dict[str, Any]:
    phase = {"ok": 9_999, "failed": 1, "slowest_ms": 900.0, "p50_ms": 3.0, "p99_ms": 8.0}
    defaults = {
        "calm": phase, "dead": phase, "cut": phase, "heals_s": [0.3] * 98 + [29.0, 31.0],
        "back_equal_s": 1.2, "config": {**vars(outage.Config())},
    }  # fmt: skip
    return defaults | {
        name: phase | value if name in defaults else value for name, value in changed.items()
    }


def test_each_goal_has_a_verdict() -> None:
    assert all(good for good, _ in outage.verdicts(result()))
    for changed in ({"dead": {"failed": 11}}, {"cut": {"slowest_ms": 1_101.0}}):
        assert [good for good, _ in outage.verdicts(result(**changed))].count(False) == 1
    slow = result() | {"heals_s": [31.0, 0.3]}
    assert [good for good, _ in outage.verdicts(slow)] == [True, True, False]


def test_the_defaults_match_the_documentation() -> None:
    what = arguments.config(outage.Config, arguments.parse(["outage"]))
    assert what == outage.Config()
    assert (what.nodes, what.keys, what.timeout_s) == (5, 10_000, 1.0)


def test_the_series_includes_failures_at_their_timeout() -> None:
    traffic = Traffic(None, None, 10, 1, timeout_s=2.0)
    rows = [("ok", 0.5, 0.51)] * 9 + [("ok", 2.5, 2.51), ("error", 0.5, 0.5), ("error", 1.5, 3.6)]
    traffic.began, traffic.ops = 0.0, ops_of([("read", how, at, at, end) for how, at, end in rows])
    shown = [(each["at_s"], each["failed"], each["p99_ms"]) for each in traffic.series()]
    assert shown == [(0, 1, 2_000), (1, 1, 2_100), (2, 0, 10)]


def test_an_unexpected_exception_is_raised() -> None:
    class Broken:
        async def get(self, key: str) -> None:
            raise ZeroDivisionError

    async def some() -> None:
        await Traffic(Broken().get, None, 10, 1, 1.0).capacity(5.0)

    with pytest.raises((ZeroDivisionError, TypeError)):
        asyncio.run(some())


@pytest.mark.heavy
def test_a_short_run_on_real_nodes_meets_its_goals(tmp_path: Path) -> None:
    what = outage.Config(
        keys=300, rate=50.0, seconds=1.0, cuts=1, cut_s=0.5, timeout_s=5.0, log=str(tmp_path)
    )
    measured = outage.run(what, lambda text, share: None)
    assert measured["dead"]["ok"] > 0
    assert len(measured["heals_s"]) == 1
    assert measured["good"], outage.verdicts(measured)
    good, (_, lines, _) = recount.verify(measured, tmp_path)
    assert good, lines
    assert [line[0] for line in lines] == ["healthy", "one node down", "network partitions"]
