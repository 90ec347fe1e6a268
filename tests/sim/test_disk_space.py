"""Finite disks in the simulator. `test_bugs` shows that their invariants can fail."""

from dataclasses import replace

import pytest

from dynamo.core.base import spaces
from dynamo.sim import draw, run
from dynamo.sim.bugs.space import FILLING
from dynamo.sim.campaigns.rare_states import FINITE_DISKS, states_of
from dynamo.sim.hardware.machine import Disk
from dynamo.sim.runs.profiles import short
from tests.support.repetitions import slow_after

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("space", spaces.ALL)
def test_disk_is_full_while_its_keys_and_values_reach_its_size(space: int) -> None:
    disk = Disk(size_bytes=100)
    disk.put(space, b"a" * 10, bytes(89))
    assert disk.has_free_space()
    disk.put(space, b"b", b"")
    disk.commit()
    disk.calm()
    disk.crash()
    assert not disk.has_free_space()
    disk.delete(space, b"b")
    assert disk.has_free_space()


def test_ring_that_filled_during_an_outage_recovers_on_disks_of_the_same_size() -> None:
    scenario = FILLING(short(0))
    report = run(scenario, tracing=False)
    assert not report.violations, report.story()
    assert report.marks["disk filled during an outage"]
    assert {host.disk.size_bytes for host in report.world.hosts.values()} == {scenario.disk_bytes}


def test_disks_are_enlarged_if_the_live_data_does_not_fit() -> None:
    report = run(replace(FILLING(short(0)), disk_bytes=1_000, broken=()), tracing=False)
    assert not report.violations, report.story()
    assert report.marks["disk enlarged for live data"]
    size_bytes = report.world.hosts["n1"].disk.size_bytes
    report.world.wipe("n1")
    assert report.world.hosts["n1"].disk.size_bytes == size_bytes > 1_000


def test_only_profiles_with_finite_disks_report_their_rare_states() -> None:
    assert set(FINITE_DISKS) <= set(states_of("swarm"))
    assert set(FINITE_DISKS).isdisjoint(states_of("default"))


@pytest.mark.heavy
@pytest.mark.parametrize("seed", slow_after(1, [1, 0, *range(2, 20)]))
def test_seed_with_finite_disks_violates_no_invariant(seed: int) -> None:
    report = run(draw(seed, "space"), tracing=False)
    assert not report.violations, report.story()
