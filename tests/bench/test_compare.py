"""`bench compare` distinguishes an injected slowdown from noise."""

from __future__ import annotations

import json
import math
import os
import random
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import dynamo
from bench import __main__ as command
from bench.common.deployed import deployed
from bench.common.machine import ROOT
from bench.compare import slowdown, stats
from bench.compare.suite import alternate, evaluate

pytestmark = pytest.mark.thorough


class Machine:
    """A shared machine: it drifts by a third over minutes, and each second has noise of its own."""

    def __init__(self, seed: int, noise: float = 0.04) -> None:
        self._rng = random.Random(seed)
        self._noise = noise
        self._now = 0

    def side(self, speed: float) -> Callable[[], dict[str, float]]:
        """A checkout that is `speed` times as fast."""

        def measure() -> dict[str, float]:
            self._now += 1
            drift = 1 + 0.3 * math.sin(self._now / 17)
            noise = math.exp(self._rng.gauss(0, self._noise))
            return {
                "put ops_s": 10_000 * speed * drift * noise,
                "cpu_us": 90 / speed * math.exp(self._rng.gauss(0, self._noise)),
            }

        return measure


def verdict(seed: int, speed: float, pairs: int = 40) -> dict[str, Any]:
    machine = Machine(seed)
    a, b = alternate(machine.side(1.0), machine.side(speed), pairs, lambda what, share: None)
    return evaluate(a, b, relevant=0.04, paired=True)


@pytest.mark.heavy
def test_a_planted_slowdown_of_5_percent_is_found_under_drift_six_times_as_large() -> None:
    comparison = [verdict(seed, 0.95) for seed in range(8)]
    assert all("put ops_s" in each["worse"] or "cpu_us" in each["worse"] for each in comparison)
    ratios = sorted(each["figures"][0]["ratio"] for each in comparison)
    assert ratios[4] == pytest.approx(0.95, abs=0.012)
    assert "B is worse" in comparison[0]["sentence"]


def test_a_speedup_is_not_a_regression() -> None:
    comparison = verdict(1, 1.1)
    assert not comparison["worse"]
    assert "better" in comparison["figures"][0]["verdict"]
    assert "could hide" not in comparison["sentence"]


def test_equal_sides_are_hardly_ever_called_different(monkeypatch: pytest.MonkeyPatch) -> None:
    """A false alarm is allowed in one of twenty comparisons; 40 of them here."""
    monkeypatch.setattr(stats, "ROUNDS", 600)
    alarms = sum(any(row["real"] for row in verdict(100 + i, 1.0)["figures"]) for i in range(40))
    assert alarms <= 5


def test_drift_looks_like_a_difference_without_alternation() -> None:
    machine = Machine(3)
    a = [machine.side(1.0)()["put ops_s"] for _ in range(20)]
    b = [machine.side(1.0)()["put ops_s"] for _ in range(20)]
    assert abs(stats.paired(a, b)["ratio"] - 1) > 0.05


def test_the_permutation_test_is_exact_for_few_pairs() -> None:
    # All eight pairs point one way: 2 of 2**8 arrangements are as extreme.
    comparison = stats.paired([1.0] * 8, [1.1 + i / 100 for i in range(8)])
    assert comparison["p"] == round(2 / 256, 5)
    assert comparison["enough"]
    assert comparison["real"]


def test_too_few_repeats_are_never_significant() -> None:
    few = stats.paired([1.0, 1.0, 1.0], [2.0, 2.1, 2.2])
    assert not few["enough"]
    assert not few["real"]
    assert "too few" in stats.sentence(few, True, 0.05)
    assert not stats.unpaired([1, 1.1, 1.2], [2, 2.1, 2.2])["enough"]
    assert stats.unpaired([1 + i / 99 for i in range(6)], [2 + i / 99 for i in range(6)])["real"]


def test_more_metrics_need_more_evidence_each() -> None:
    sides = [1.0] * 8, [1.1 + i / 100 for i in range(8)]
    assert stats.paired(*sides, alpha=0.01)["real"]
    assert not stats.paired(*sides, alpha=0.05 / 10)["real"]


@pytest.mark.parametrize(("a", "b"), [([], []), ([1.0], [1.0, 2.0]), ([0.0], [1.0])])
def test_invalid_pairs_are_rejected(a: list[float], b: list[float]) -> None:
    with pytest.raises(ValueError, match=r"pairs|above 0"):
        stats.paired(a, b)


def test_the_verdict_gives_direction_and_confidence() -> None:
    base = {"pairs": 20, "enough": True, "low": 1.04, "high": 1.08, "p": 0.001, "real": True}
    assert stats.sentence(base | {"ratio": 1.06}, False, 0.05) == "+6.0% (+4.0% to +8.0%): worse"
    assert "better, though by less" in stats.sentence(base | {"ratio": 1.045}, True, 0.05)
    assert "within noise" in stats.sentence(base | {"ratio": 1.06, "real": False}, True, 0.05)


# --- The command --------------------------------------------------------------------------------


def test_only_results_and_checkouts_can_be_compared(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "x.json"
    file.write_text("[]")
    for a, words in ((tmp_path, "neither a result"), (file, "cannot compare")):
        assert command.main(["compare", str(a), str(ROOT)]) == command.USAGE
        assert words in capsys.readouterr().err
    assert command.main(["compare", str(file), str(file)]) == command.USAGE
    assert "not a benchmark result" in capsys.readouterr().err


def _result(rates: list[float], rate: float = 100.0) -> dict[str, Any]:
    repeats = [
        {"ops": {"read": {"ops_s": r, "response": {"p50_ms": 100 / r, "p99_ms": 200 / r}}}}
        for r in rates
    ]
    return {
        "bench": "run",
        "format": 1,
        "commit": "abc",
        "workload": {"name": "a"},
        "config": {"rate": rate, "in_flight": 0},
        "repeats": repeats,
    }


def test_two_result_files_are_compared_by_their_repeats(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rng = random.Random(1)
    paths = []
    for name, speed, rate in (("a", 1.0, 100.0), ("b", 0.8, 100.0), ("c", 1.0, 50.0)):
        rates = [1000 * speed * math.exp(rng.gauss(0, 0.02)) for _ in range(8)]
        paths.append(tmp_path / f"{name}.json")
        paths[-1].write_text(json.dumps(_result(rates, rate)))
    assert command.main(["compare", str(paths[0]), str(paths[1])]) == command.FAILED
    assert "B is worse in 3 of 3 metrics" in capsys.readouterr().out
    assert command.main(["compare", str(paths[0]), str(paths[0]), "--json"]) == command.OK
    assert json.loads(capsys.readouterr().out)["worse"] == []
    assert command.main(["compare", str(paths[0]), str(paths[2])]) == command.USAGE
    assert "different workloads or loads" in capsys.readouterr().err


def test_a_planted_slowdown_is_in_every_process_that_gets_its_folder() -> None:
    code = "import signal; print(*signal.getitimer(signal.ITIMER_PROF))"
    with slowdown.slower(0.05) as folder:
        environment = os.environ | {"PYTHONPATH": folder}
        out = subprocess.run([sys.executable, "-c", code], env=environment, stdout=-1, check=True)
    left_s, tick_s = map(float, out.stdout.split())
    assert 0 < left_s <= 2 * slowdown.TICK_S
    assert tick_s == pytest.approx(slowdown.TICK_S, abs=0.011)  # kernels round it


@pytest.mark.net
@pytest.mark.slow
def test_a_checkout_compared_with_itself_shows_no_regression(
    capsys: pytest.CaptureFixture[str],
) -> None:
    here = str(ROOT)
    words = ["compare", here, here, "--what", "micro", "--pairs", "10", "--seconds", "0.3"]
    assert command.main(words) == command.OK
    assert "B is worse" not in capsys.readouterr().out


def test_a_ratio_is_shown_with_the_range_of_its_pairs() -> None:
    assert stats.ratio_and_range(stats.paired([2, 2, 4], [1, 3, 3])) == "0.75 (0.50-1.50)"
    assert stats.ratio_and_range(stats.paired([2], [1])) == "0.50"


@pytest.mark.heavy
@pytest.mark.net
def test_single_calls_are_compared_with_and_without_authentication(
    capsys: pytest.CaptureFixture[str],
) -> None:
    words = "--what calls --nodes 1 --pairs 2 --seconds 0.2 --json"
    assert command.main(["compare", str(ROOT), str(ROOT), *words.split()]) == command.OK
    rows = {row["name"]: row for row in json.loads(capsys.readouterr().out)["figures"]}
    assert rows.keys() >= {"get p50_ms", "put p99_ms", "authenticated get p50_ms"}
    assert all(row["range"][0] <= row["ratio"] <= row["range"][1] for row in rows.values())


@pytest.mark.heavy
@pytest.mark.net
def test_a_secure_ring_rejects_a_client_without_its_access_key() -> None:
    with deployed(1, "memory", secure=True) as ring:
        with dynamo.connect(ring.url, key=ring.key) as kv:
            kv.put("k", 1)
            assert kv.get("k") == 1
        with pytest.raises(dynamo.DynamoError), dynamo.connect(ring.url, key="") as kv:
            kv.get("k")
