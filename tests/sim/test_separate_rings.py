"""Rings that have the same secret but different ids stay separate, and are reported (G6)."""

from __future__ import annotations

import pytest

from dynamo.admin.health.findings import CRITICAL, DEGRADED, HEALTHY
from dynamo.admin.health.verdict import Verdict
from dynamo.core.base import messages as m
from dynamo.core.cluster import lineage
from dynamo.core.cluster.lineage import FOREIGN_MS
from dynamo.sim.campaigns.rescheduling import PodScheduler, run_two_rings
from tests.sim.founders import FOUNDERS, commit, has, put, settle, started
from tests.support.repetitions import slow_after
from tests.support.rings.simulated.health import health_of

pytestmark = pytest.mark.thorough

OLD, NEW = ([f"{prefix}{number}" for number in range(8)] for prefix in ("old", "new"))


def health(world: PodScheduler, pods: list[str]) -> Verdict:
    return health_of([world.nodes[pod] for pod in pods])


def stored(world: PodScheduler, pod: str, keys: list[str]) -> int:
    return sum(has(world, pod, key) for key in keys)


def created_again() -> PodScheduler:
    """Return a new ring of the founders. The later member d of their earlier ring is stopped."""
    world = started("d")
    assert all(put(world, "a", key, w=3) for key in OLD)
    world.kill("d")
    restart_empty(world, FOUNDERS)
    assert all(put(world, "a", key, w=3) for key in NEW)
    return world


def restart_empty(world: PodScheduler, pods: list[str]) -> None:
    for pod in pods:
        world.wipe(pod)
    world.run(100)
    for pod in pods:
        world.start(pod)
    settle(world)


def test_a_volume_from_before_a_reset_fails_health_until_its_node_stops() -> None:
    world = created_again()
    founder, survivor = world.nodes["a"], world.start("d")
    world.run(2_000)
    before = survivor.replica.keys
    for _ in range(FOREIGN_MS // 1_000 + 5):
        verdict = health(world, FOUNDERS)
        assert (verdict.level, verdict.findings[0].nodes) == (CRITICAL, ("d",))
        assert founder.ready
        assert not founder.cluster.closed
        world.run(1_000)
    assert (stored(world, "a", OLD), stored(world, "a", NEW)) == (0, len(NEW))
    assert survivor.replica.keys == before > 0
    assert sorted(founder.cluster.records) == FOUNDERS
    assert [event for event in founder.events if event[0] == "foreign ring"] == [
        ("foreign ring", "d")
    ]

    world.wipe("d")
    world.start("d")
    assert world.run(2_000, lambda: health(world, FOUNDERS).level == HEALTHY)
    assert not world.violations


@pytest.mark.parametrize("has_grown", [False, True])
def test_nodes_of_a_second_ring_rejoin_the_original_with_empty_disks(has_grown: bool) -> None:
    world, second = created_again(), [*FOUNDERS]
    if has_grown:
        second.append("e")
        world.start("e")
        settle(world)
        commit(world, "join", "e")
    survivor = world.start("d")
    world.run(3_000)
    surviving = survivor.replica.keys
    assert health(world, second).level == CRITICAL
    assert survivor.components.inspection.status()["survivors"] == []

    restart_empty(world, second)
    world.run(10_000)
    verdict = health(world, [*FOUNDERS, "d"])
    assert not verdict.warnings
    assert verdict.level == DEGRADED  # the keys that only the founders had are lost
    assert all("has lost" in finding.what for finding in verdict.findings)
    assert stored(world, "a", OLD) == surviving > 0
    assert not world.violations


def test_staging_node_at_a_former_address_of_production() -> None:
    """The rings come from one template, so their founders have the same names."""
    world = started("d")
    production, staging = [*FOUNDERS, "d"], [f"staging-{name}" for name in FOUNDERS]
    world.partition(production, staging)
    for pod, name in zip(staging, FOUNDERS, strict=True):
        world.start(pod, name)
    world.run(8_000)
    assert all(put(world, "a", key, w=3) for key in OLD)
    assert all(put(world, staging[0], key, w=3) for key in NEW)
    records = {pod: dict(node.cluster.records) for pod, node in world.nodes.items()}

    world.heal()
    world.run(20_000)
    assert {pod: node.cluster.records for pod, node in world.nodes.items()} == records
    assert (stored(world, "a", OLD), stored(world, "a", NEW)) == (len(OLD), 0)
    assert (stored(world, staging[0], OLD), stored(world, staging[0], NEW)) == (0, len(NEW))
    for pods, others in (production, FOUNDERS), (staging, production):
        verdict = health(world, pods)
        assert verdict.level == HEALTHY
        assert [warning.nodes for warning in verdict.warnings] == [tuple(others)]
    listed = [world.request(pod, m.Ring(1, 1_000, 0)).ring_id for pod in ("a", staging[0])]
    assert {*listed[0]}.isdisjoint(listed[1])
    assert not world.violations


def test_a_ring_that_an_earlier_release_has_merged_restarts() -> None:
    world = created_again()
    original = world.start("d").lineage.origin.ring
    for pod in FOUNDERS:  # as release 0.7.0 did, so their disk ids are not in their ring id
        world.nodes[pod].lineage.adopt(original)
    settle(world)
    pods = [*FOUNDERS, "d"]
    world.run(10_000)
    before = stored(world, "a", OLD)
    for action in (world.kill, world.start):
        for pod in pods:
            action(pod)
    settle(world)
    assert {node.lineage.origin.ring for node in world.nodes.values()} == {original}
    assert stored(world, "d", OLD) == before > 0
    assert stored(world, "d", NEW) == len(NEW)


@pytest.mark.parametrize("seed", slow_after(2, range(30)))
def test_generated_second_rings_stay_separate_and_are_reported(seed: int) -> None:
    assert run_two_rings(seed) == []


def test_the_checker_notices_a_merge(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lineage, "same_ring", lambda one, other: True)
    assert any(violation.startswith("G6") for violation in run_two_rings(0))
