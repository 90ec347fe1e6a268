"""The estimate of when a disk will be full, on synthetic histories."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo.server.disk import monitor as disk_monitor
from dynamo.server.disk.forecast import DiskHistory, Forecast, Sample
from dynamo.server.disk.monitor import DiskMonitor

pytestmark = pytest.mark.thorough

MB, GB = 10**6, 10**9
HOUR_S, DAY_S = 3_600, 86_400
STEPS = 300

Use = Callable[[float], dict[str, float]]  # seconds -> fields of a sample


def forecasts(use: Use, room: int, seconds: float) -> dict[float, Forecast]:
    """Return the forecasts by time, for a disk that starts with `room` bytes to spare."""
    history, by_time = DiskHistory(), {}
    for step in range(STEPS):
        now_s = seconds * step / STEPS
        fields = Counter({name: int(size) for name, size in use(now_s).items()})
        sample = Sample(int(now_s * 1000), *(fields[name] for name in Sample._fields[1:]))
        history.add(sample)
        if forecast := history.forecast(max(0, room - sample.store - sample.other)):
            by_time[now_s] = forecast
    return by_time


def stored(size: float) -> dict[str, float]:
    return {"store": size, "data": size}


@pytest.mark.parametrize(
    ("room", "seconds"), [(125 * MB, 20), (125 * MB, 60), (20 * GB, HOUR_S), (500 * GB, 5 * DAY_S)]
)
def test_steady_growth_is_reported_early_and_until_the_disk_is_full(
    room: int, seconds: int
) -> None:
    by_time = forecasts(lambda now_s: stored(room * now_s / seconds), room, seconds)
    assert min(by_time) < 0.3 * seconds
    assert len(by_time) > 0.7 * STEPS
    for now_s, forecast in by_time.items():
        assert forecast.full_in_ms / 1000 == pytest.approx(seconds - now_s, rel=0.01)


def test_growth_is_found_under_the_sawtooth_of_purges_and_compactions() -> None:
    def use(now_s: float) -> dict[str, float]:
        data = now_s * MB + now_s % 10 * 3 * MB
        return {"data": data, "store": data + now_s % 37 * 2 * MB}

    now_s, forecast = min(forecasts(use, 600 * MB, 500).items())
    assert now_s < 200
    assert 0.5 < forecast.full_in_ms / 1000 / (500 - now_s) < 2


def test_outage_after_a_level_day_is_reported_at_its_own_rate() -> None:
    def use(now_s: float) -> dict[str, float]:
        hints = max(0, now_s - DAY_S) * MB
        return {"store": hints, "hints": hints}

    now_s, forecast = min(forecasts(use, DAY_S // 2 * MB, 1.5 * DAY_S).items())
    assert now_s < 1.2 * DAY_S
    assert forecast.full_in_ms / 1000 == pytest.approx(1.5 * DAY_S - now_s, rel=0.25)


def test_other_files_are_reported_halfway() -> None:
    by_time = forecasts(lambda now_s: {"other": 2 * MB * now_s}, 120 * MB, 60)
    assert 29 < min(by_time) < 35


@pytest.mark.parametrize(
    ("use", "room"),
    [
        pytest.param(lambda s: {"data": 12 * MB, "store": s % 30 * 4 * MB}, 125 * MB, id="flushes"),
        pytest.param(lambda s: {"data": s * 1e4, "store": s % 30 * 4 * MB}, 150 * MB, id="creep"),
        pytest.param(lambda s: stored(min(s, 3) * 9 * MB), 40 * MB, id="burst"),
        pytest.param(lambda s: stored((s + 9) % 11 * 9 * MB), 125 * MB, id="purges"),
        pytest.param(lambda s: stored(min(s, 60) * 50 * MB), 20 * GB, id="import"),
        pytest.param(lambda s: {"other": s % 40 * 200 * MB}, 20 * GB, id="other-programs"),
        pytest.param(lambda s: {"data": s * MB}, 50 * MB, id="reused-pages"),
    ],
)
def test_use_that_will_not_fill_the_disk_is_not_reported(use: Use, room: int) -> None:
    assert forecasts(use, room, 150) == {}


def test_forecast_ends_after_growth_levels_off() -> None:
    by_time = forecasts(lambda s: stored(min(s, 40) * 2 * MB + s * 1e4), 125 * MB, 150)
    assert 40 <= max(by_time) < 65


class FakeDisk:
    """A 1 GB disk with a store that cannot compact."""

    engine = "rocksdb"

    def __init__(self) -> None:
        self.files = self.listings = 0
        self.error = "no space"

    def usage(self, path: Path) -> tuple[int, int, int]:
        return GB, self.files, GB - self.files

    def disk_bytes(self) -> int:
        self.listings += 1
        return self.files

    def compactions_paused(self) -> bool:
        return True

    has_free_space = compact = compactions_paused


@pytest.fixture
def monitored(monkeypatch: pytest.MonkeyPatch) -> tuple[FakeDisk, DiskMonitor]:
    disk = FakeDisk()
    monkeypatch.setattr(disk_monitor.shutil, "disk_usage", disk.usage)
    node: Any = SimpleNamespace(
        replica=SimpleNamespace(net_bytes=0, keys=0),
        hints=SimpleNamespace(sizes=dict),
        turn=SimpleNamespace(is_paused=False),
    )
    return disk, DiskMonitor(Path(), disk, node, lambda: disk.error if disk.files else "")


def test_overwrites_are_forecast_while_compactions_fail(
    monitored: tuple[FakeDisk, DiskMonitor],
) -> None:
    disk, monitor = monitored
    for second in range(40):
        disk.files = second * 10 * MB
        monitor.poll(second * 1000)
    report = monitor.report()
    assert report is not None
    assert report["full_in_ms"] == pytest.approx(report["room_bytes"] / 10_000, rel=0.01)
    assert report["used"]["obsolete_bytes"] == disk.files


def test_room_ignores_the_output_of_a_running_compaction(
    monitored: tuple[FakeDisk, DiskMonitor],
) -> None:
    disk, monitor = monitored
    disk.error, rooms = "", []
    for second in range(30):
        disk.files = GB if second >= 5 else 0
        monitor.poll(second * 1000)
        report = monitor.report()
        assert report is not None
        rooms.append(report["room_bytes"])
    assert rooms[0] == rooms[10] > rooms[-1] == 0


def test_files_of_an_idle_store_are_listed_once(monitored: tuple[FakeDisk, DiskMonitor]) -> None:
    disk, monitor = monitored
    for second in range(40):
        monitor.poll(second * 1000)
    assert disk.listings == 1
