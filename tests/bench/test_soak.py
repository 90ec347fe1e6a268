"""`python -m bench soak`: its build, its check of values and its verdicts."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import dynamo
from bench import __main__ as command
from bench.soak import checks, maintenance, ring_target, suite
from bench.soak.dataset import Sessions
from bench.soak.mix import Mix

pytestmark = pytest.mark.thorough

Json = dict[str, Any]


def result_of(keys: int = 1_000, **curves: Callable[[int], float]) -> Json:
    """Return the result of a faultless half hour. `curves` give sampled values by time."""
    level = {"cores": 0.3, "memory_mb": 150, "disk_mb": 1_000, "rows": keys, "tombstones": 500}
    level |= {"hints": 0, "current": 3, "length_s": 5, "descriptors": 80, "p99_ms": 20}
    samples = [
        level | {"at_s": at_s} | {name: curve(at_s) for name, curve in curves.items()}
        for at_s in range(5, 1_801, 5)
    ]
    return {
        "bench": "soak",
        "format": 2,
        "about": "a test",
        "config": {"keys": keys, "seconds": 1_800, "rate": 300},
        "calls": {"ok": 540_000, "failed": 0},
        "errors": {},
        "converged": True,
        "expiries_per_s": 60,
        "outage": {"restarted_s": 450, "start_s": 1, "caught_up_s": 500},
        "clears": [{"at_s": 1_700, "cpu_ms": 100}],
        "quiet_clears": [{"at_s": 1_810, "cpu_ms": 100}],
        "samples": samples,
        "series": [{"p99_ms": sample["p99_ms"]} for sample in samples],
    }


@pytest.mark.parametrize(
    ("name", "curve", "is_good"),
    [
        ("disk_mb", lambda at_s: 1_000 + at_s % 400, True),
        ("disk_mb", lambda at_s: 1_500 if at_s == 1_700 else 1_000, True),
        ("disk_mb", lambda at_s: 1_000 + at_s % 400 + at_s / 4, False),
        ("memory_mb", lambda at_s: 150 + at_s / 20, False),
        ("descriptors", lambda at_s: 80 + at_s // 5 % 20, True),
        ("descriptors", lambda at_s: 80 + at_s // 30, False),
        ("p99_ms", lambda at_s: 900 if at_s == 1_700 else 20, True),
        ("p99_ms", lambda at_s: 5 + at_s / 40, False),
        ("rows", lambda at_s: 1_000 + 60 * at_s, False),
        ("tombstones", lambda at_s: 20_000 if at_s < 600 else 500, True),
        ("hints", lambda at_s: 20_000, False),
        ("current", lambda at_s: 3 if at_s < 1_700 else 2, False),
    ],
)
def test_growth_fails_a_soak_but_a_sawtooth_does_not(
    name: str, curve: Callable[[int], float], is_good: bool
) -> None:
    verdicts = checks.verdicts(result_of(1_000, **{name: curve}))
    assert [good for good, _ in verdicts if not good] == ([] if is_good else [False])


@pytest.mark.parametrize(("ended_s", "failures"), [(890, []), (910, [False])])
def test_maintenance_must_end_in_the_first_half(ended_s, failures):
    task = {"what": "rolling restart", "began_s": 720, "ended_s": ended_s, "calls": {"p99_ms": 30}}
    verdicts = checks.verdicts(result_of() | {"maintenance": [task]})
    assert [good for good, _ in verdicts if not good] == failures


def test_the_hard_links_of_a_snapshot_use_no_space(tmp_path):
    (tmp_path / "table").write_bytes(bytes(1_000))
    (tmp_path / "link").hardlink_to(tmp_path / "table")
    assert suite._bytes_in(tmp_path) == 1_000


def test_a_failed_maintenance_command_is_an_error():
    with pytest.raises(maintenance.CommandFailed, match="dynamo backup exited with 2"):
        maintenance.back_up(SimpleNamespace(url="dynamo://127.0.0.1:port"))


@pytest.mark.parametrize(("cores", "code"), [(0.44, 0), (0.46, 1)])
def test_a_call_may_cost_half_as_much_again_in_the_larger_store(
    tmp_path: Path, cores: float, code: int
) -> None:
    (tmp_path / "small").write_text(json.dumps(result_of()))
    (tmp_path / "large").write_text(json.dumps(result_of(10_000, cores=lambda _: cores)))
    assert command.main(["soak-ratios", str(tmp_path / "small"), str(tmp_path / "large")]) == code


DIFFERENT = dynamo.NotConverged("1 partitions differ", arcs=[7])


class RebuildingFakeRing(ring_target.RingTarget):
    """Reports the next of `trees_left` in each second of a virtual clock. None is no response."""

    def __init__(self, trees_left: list[int | None], error: Exception | None) -> None:
        self._ring: Any = self
        self.trees_left, self.error, self.now_s = trees_left, error, 0

    def sleep(self, seconds: float) -> None:
        self.now_s += int(seconds)

    def _statuses(self) -> dict[str, Json]:
        left = self.trees_left[min(self.now_s, len(self.trees_left) - 1)]
        return {} if left is None else {"n3": {"counting": left, "keys": 0}}

    def wait_converged(self, timeout: float) -> None:
        self.now_s += 1
        if self._statuses()["n3"]["counting"]:
            raise DIFFERENT
        if self.error:
            raise self.error


@pytest.mark.parametrize(
    ("trees_left", "error", "is_good", "phrases"),
    [
        ([*range(300, 0, -1), None, 0], None, True, ["are equal", "waited 301 s"]),
        ([2, 1, 0], DIFFERENT, False, ["DIFFER", "1 partitions differ"]),
        ([9, 8], None, False, ["could NOT be compared", "stalled", "n3 has 8"]),
        ([None, 8], None, False, ["could NOT be compared", "n3 has 8"]),
        ([0], dynamo.NotConverged("hints left"), False, ["could NOT be compared", "hints left"]),
    ],
)
def test_the_comparison_waits_for_a_rebuild_and_passes_only_equal_replicas(
    monkeypatch: pytest.MonkeyPatch,
    trees_left: list[int | None],
    error: Exception | None,
    is_good: bool,
    phrases: list[str],
) -> None:
    ring = RebuildingFakeRing(trees_left, error)
    clock = SimpleNamespace(monotonic=lambda: ring.now_s, sleep=ring.sleep)
    monkeypatch.setattr(ring_target, "time", clock)
    comparison = ring.compare(lambda text, share: None)
    outcome = {"converged": bool(comparison.is_equal), "comparison": comparison._asdict()}
    good, text = checks.verdicts(result_of() | outcome)[1]
    assert good is is_good
    assert all(phrase in text for phrase in phrases), text


class ForgetfulClient:
    """Acknowledges every write, and stores nothing."""

    async def get(self, bucket: str, key: str) -> bytes | None:
        return None

    async def put(self, bucket: str, key: str, value: bytes, ttl_s: float) -> None:
        pass

    async def touch(self, bucket: str, key: str, ttl_s: float) -> bool:
        return False

    async def clear(self, bucket: str) -> int:
        return 0


def test_a_missing_value_is_a_failed_call() -> None:
    sessions = Sessions(1_000, 10, 86_400, int(time.time() * 1000))
    mix = Mix(ForgetfulClient(), sessions, 1, 10, 600)

    async def make_calls() -> None:
        for _ in range(2_000):
            await mix.call(0)

    asyncio.run(make_calls())
    kinds = ("session read", "session touch", "cache read")
    assert set(mix.failures.counts) == {f"{kind}: WrongValue" for kind in kinds}


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.parametrize("engine", ["auto", pytest.param("sqlite", marks=pytest.mark.slow)])
def test_a_ring_serves_a_kept_build_through_an_outage(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], engine: str
) -> None:
    store = ["soak", "--build", str(tmp_path / "build"), "--engine", engine, "--partitions", "4"]
    assert command.main([*store, "--keys", "500", "--build-only"]) == 0
    assert command.main([*store, "--keys", "600", "--build-only"]) == command.USAGE
    capsys.readouterr()
    load = "--keys 500 --seconds 3 --rate 50 --timeout 10 --json --png --out"
    code = command.main([*store, *load.split(), str(tmp_path)])
    result = json.loads(capsys.readouterr().out)
    assert (code, result["examples"], result["converged"]) == (0, [], True)
    assert result["calls"]["ok"] > 0
    assert result["samples"][0]["rows"] >= 500
    assert "start_s" in result["outage"]
    assert (tmp_path / "soak.png").exists()


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.timeout(300)
def test_a_ring_serves_through_a_rolling_restart_and_a_backup(capsys):
    load = "--keys 500 --partitions 4 --seconds 10 --rate 20 --timeout 10 --maintenance --json"
    code = command.main(["soak", *load.split()])
    result = json.loads(capsys.readouterr().out)
    assert (code, result["examples"], result["converged"]) == (0, [], True)
    assert [task["what"] for task in result["maintenance"]] == ["rolling restart", "backup"]
    assert result["samples"][0]["descriptors"] > 0
    for name in ("n1", "n2", "n3"):
        assert result["diagnostics"][name]["status"]["ready"]
