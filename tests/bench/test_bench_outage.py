"""`bench outage`: what it makes of what its clients saw, and a short run with real nodes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from bench import arguments, outage, recount
from bench.traffic import Traffic

pytestmark = pytest.mark.thorough


def result(**changed: Any) -> dict[str, Any]:
    fate = {"ok": 9_999, "failed": 1, "slowest_ms": 900.0, "p50_ms": 3.0, "p99_ms": 8.0}
    made = {
        "calm": fate, "dead": fate, "cut": fate, "heals_s": [0.3] * 98 + [29.0, 31.0],
        "back_equal_s": 1.2, "config": {**vars(outage.Outage())},
    }  # fmt: skip
    return made | {name: fate | value if name in made else value for name, value in changed.items()}


def test_each_promise_has_a_verdict() -> None:
    assert all(good for good, _ in outage.verdicts(result()))
    for changed in ({"dead": {"failed": 11}}, {"cut": {"slowest_ms": 1_101.0}}):
        assert [good for good, _ in outage.verdicts(result(**changed))].count(False) == 1
    slow = result() | {"heals_s": [31.0, 0.3]}
    assert [good for good, _ in outage.verdicts(slow)] == [True, True, False]
    assert len(outage.rows(slow)) == 8


def test_the_command_asks_for_what_was_promised() -> None:
    what = arguments.outage(arguments.parser("").parse_args(["outage"]))
    assert what == outage.Outage()
    assert (what.nodes, what.keys, what.timeout_s) == (5, 10_000, 1.0)


class Slow:
    """A client whose calls take no time, or never end."""

    async def get(self, key: str) -> None:
        await asyncio.sleep(3600)

    put = None


def test_an_operation_beyond_those_that_wait_fails_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A ring that answers nobody must not make the harness keep more and more."""
    monkeypatch.setattr("bench.traffic.WAITING_MAX", 3)
    monkeypatch.setattr("random.Random.random", lambda self: 0.1)  # reads alone

    async def flood() -> Traffic:
        traffic = Traffic(Slow(), 10, 1, asyncio.get_running_loop().time(), 1.0)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(traffic.run(2_000.0), 0.1)
        assert len(traffic._tasks) == 3
        for task in traffic._tasks:
            task.cancel()
        return traffic

    traffic = asyncio.run(flood())
    assert traffic.failed
    assert not traffic.taken


def test_what_failed_counts_as_its_timeout_and_a_second_without_success_is_shown() -> None:
    traffic = Traffic(None, 10, 1, 0.0, timeout_s=2.0)
    traffic.taken = [(0.5, 0.01)] * 9 + [(2.5, 0.01)]
    traffic.failed = [(0.5, 0.0), (1.5, 2.1)]
    assert sorted(traffic.response(0.0, 2.0)) == [0.01] * 9 + [2.0, 2.1]
    shown = [(each["at_s"], each["failed"], each["p99_ms"]) for each in traffic.series()]
    assert shown == [(0, 1, 2_000), (1, 1, 2_100), (2, 0, 10)]


def test_an_error_that_no_ring_can_have_made_is_not_swallowed() -> None:
    class Broken:
        async def get(self, key: str) -> None:
            raise ZeroDivisionError

        put = None

    async def some() -> None:
        traffic = Traffic(Broken(), 10, 1, asyncio.get_running_loop().time(), 1.0)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(traffic.run(500.0), 0.05)
        await traffic.finish()

    with pytest.raises((ZeroDivisionError, TypeError)):
        asyncio.run(some())


def test_a_short_run_with_real_nodes_keeps_its_promises(tmp_path: Path) -> None:
    what = outage.Outage(
        keys=300, rate=50.0, seconds=1.0, cuts=1, cut_s=0.5, timeout_s=5.0, log=str(tmp_path)
    )
    found = outage.run(what, lambda text, share: None)
    assert found["dead"]["ok"] > 0
    assert len(found["heals_s"]) == 1
    assert found["good"], outage.verdicts(found)
    good, (_, lines) = recount.verify(found, tmp_path)
    assert good, lines
    assert [line[0] for line in lines] == ["before", "while a node is dead", "cuts"]
