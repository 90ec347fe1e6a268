"""Bootstrap, rescheduling and name reuse, with simulated nodes."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations
from typing import Any

import pytest

from dynamo.core.cluster.bootstrap import Bootstrap
from dynamo.core.cluster.items import IN, LEFT
from dynamo.sim.campaigns.rescheduling import CONFIG, PodScheduler, run
from tests.sim.founders import FOUNDERS, commit, has, put, reason, settle, started

pytestmark = pytest.mark.thorough


def change(world: PodScheduler, what: str, **body: Any) -> dict[str, Any]:
    return world.change("a", what, **body)


# --- bootstrap ------------------------------------------------------------------------------------


@pytest.mark.invariant("G8")
@pytest.mark.quick
@pytest.mark.parametrize("order", list(permutations(FOUNDERS)), ids="".join)
def test_founders_form_one_ring_in_any_order(order: tuple[str, ...]) -> None:
    world = PodScheduler(1, FOUNDERS)
    for pod in ("extra", *order[:2]):
        world.start(pod)
    world.run(8_000)
    assert not world.rings
    assert f"for {order[2]} to bootstrap" in reason(world, order[0])
    world.start(order[2])
    settle(world)
    assert len(world.rings) == 1
    assert put(world, "b", "k", w=3)
    assert "does not belong to the ring yet" in reason(world, "extra")


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(4), id="few"),
        pytest.param(range(4, 10), id="more", marks=pytest.mark.heavy),
        pytest.param(range(10, 60), id="many", marks=pytest.mark.slow),
    ],
)
def test_generated_faults_leave_one_ring(seeds: range) -> None:
    assert {seed: violations for seed in seeds if (violations := run(seed))} == {}


@pytest.mark.parametrize(
    "bug",
    [
        lambda self: 2 * len(self._disks) > len(self._founders),
        lambda self: len(self._cluster.records) >= len(self._founders),
    ],
    ids=["a majority of the founders is enough", "any nodes count toward the expected number"],
)
def test_an_injected_bootstrap_bug_is_caught(bug: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Bootstrap, "_agreed", bug)
    assert any(violation.startswith("G8") for seed in range(60) for violation in run(seed))


def test_founders_with_different_settings_do_not_bootstrap() -> None:
    world = PodScheduler(1, FOUNDERS)
    for pod in FOUNDERS:
        world.start(pod, config=replace(CONFIG, n=2) if pod == "c" else CONFIG)
    world.run(10_000)
    assert not world.rings
    assert any("settings differ" in event[0] for event in world.nodes["a"].events)


def test_founders_that_all_lose_their_disks_rejoin_a_reachable_ring() -> None:
    world = started("d")
    for action in (world.wipe, world.start):
        for pod in FOUNDERS:
            action(pod)
    settle(world)
    assert len(world.rings) == 1
    assert world.nodes["a"].table.names == ("a", "b", "c", "d")


# --- rescheduling ---------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(3))
def test_nodes_move_with_and_without_their_disks(seed: int) -> None:
    world = started(seed=seed)
    assert put(world, "a", "k")
    for pod in FOUNDERS:
        for stop in (world.kill, world.wipe):
            stop(pod)
            node = world.start(pod)
            settle(world)
            assert node.components.inspection.status()["began_empty"] == (stop == world.wipe)
            assert not any(
                x.components.inspection.status()["duplicates"] for x in world.nodes.values()
            )
    for action in (world.kill, world.start):
        for pod in FOUNDERS:
            action(pod)
    settle(world)
    assert [node.replica.keys for node in world.nodes.values()] == [1, 1, 1]


def test_a_node_that_moves_with_other_settings_is_reported_until_it_is_corrected() -> None:
    world = started()
    world.kill("c")
    world.start("c", config=replace(CONFIG, w=3))
    world.run(20_000)
    assert world.nodes["a"].components.inspection.status()["refused_settings"]["c"]["w"] == 3
    world.kill("c")
    world.start("c")
    settle(world)
    assert world.nodes["a"].components.inspection.status()["refused_settings"] == {}


def test_writes_do_not_make_nodes_appear_to_disagree_on_the_ring() -> None:
    world = started()
    world.run(5_000)
    world.partition(["a", "b"], ["c"])
    for number in range(3):
        assert put(world, "a", f"k{number}")
        world.run(8_000)
    views: Any = {
        pod: node.components.inspection.handlers["members"]() for pod, node in world.nodes.items()
    }
    assert views["a"]["hash"] != views["c"]["hash"], "node a has raised its boot number"
    assert views["a"]["stable_hash"] == views["c"]["stable_hash"]


# --- name reuse -----------------------------------------------------------------------------------


def test_a_name_can_be_reused_repeatedly_but_only_with_an_empty_disk() -> None:
    world = started("d")
    assert all(put(world, "a", f"k{i}") for i in range(8))
    for generation in (1, 2):
        commit(world, "leave", "d")
        world.start("d")
        world.run(3_000)
        assert "empty data directory" in change(world, "stage", verb="join", node="d")["error"]
        world.wipe("d")
        node = world.start("d")
        world.run(3_000)
        assert world.nodes["a"].cluster.status("d") == LEFT, "reusing a name takes an operator"
        assert "dynamo cluster join d" in reason(world, "d")
        node.events.clear()
        world.run(5_000)
        assert not [event for event in node.events if event[0] in ("up", "suspect")]
        commit(world, "join", "d")
        settle(world)
        assert node.lineage.origin.generation == generation
        assert node.replica.keys
        assert not node.components.inspection.status()["began_empty"]
        world.wipe("d")
        world.start("d")
        settle(world)
        assert all(has(world, "d", f"k{i}") for i in range(8))


@pytest.mark.parametrize("successor_runs", [True, False])
@pytest.mark.parametrize("discard", [True, False])
def test_the_old_disk_of_a_reused_name_is_refused(successor_runs: bool, discard: bool) -> None:
    world = started("d")
    world.partition(FOUNDERS, ["d"])
    world.run(20_000)
    assert put(world, "d", "only on the old disk", w=1)
    world.kill("d")
    world.heal()
    commit(world, "remove", "d", discard=discard)
    world.start("successor", "d")
    world.run(3_000)
    commit(world, "join", "d")
    settle(world)
    record = world.nodes["a"].cluster.records["d"]
    if not successor_runs:
        world.kill("successor")
    for _ in range(2):
        world.start("d")
        world.run(12_000)
        assert "former member" in reason(world, "d")
        assert world.nodes["a"].cluster.records["d"] == record
    world.kill("d")
    world.start("successor", "d")
    settle(world)
    assert world.nodes["a"].cluster.status("d") == IN
    assert not has(world, "successor", "only on the old disk")


def test_a_name_is_not_reused_while_it_owns_partitions() -> None:
    world = started("d")
    world.wipe("d")
    world.partition(["a"], ["b", "c"])
    world.run(10_000)
    change(world, "stage", verb="remove", node="d")
    change(world, "commit", plan=change(world, "plan")["plan"])
    world.partition(["d"], ["b", "c"])
    world.start("d")
    world.run(3_000)
    assert "still moving" in change(world, "stage", verb="join", node="d")["error"]
