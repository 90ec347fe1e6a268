"""An edited list of founders changes neither the members nor the replicas of a ring (G10)."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster.bootstrap import Bootstrap
from dynamo.core.cluster.items import IN
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.sim.campaigns.rescheduling import CONFIG, SETTLE_LIMIT_MS, PodScheduler, run
from tests.sim.founders import FOUNDERS, commit, put, reason, settle, started

pytestmark = pytest.mark.thorough

EDITS = {"longer": "abcde", "shorter": "ab", "changed": "abd", "shifted": "bcd"}
BOOTSTRAP_MS = 8_000  # twice the time that founders need to create a ring


def tables(world: PodScheduler) -> set[tuple[object, ...]]:
    """Return the different members and replicas that the running nodes have."""
    views = [node.table for node in world.nodes.values()]
    return {(view.names, *(x.current for x in view.ownerships)) for view in views}


def restart_with(world: PodScheduler, founders: str, pause_ms: int = 0) -> None:
    world.founders = tuple(founders)
    pods = sorted({*world.nodes, *founders})
    for pod in () if pause_ms else pods:
        world.kill(pod)
    for pod in pods:
        world.start(pod)
        world.run(pause_ms)
    world.run(BOOTSTRAP_MS)


@pytest.mark.parametrize("pause_ms", [0, 2_000], ids=["full restart", "rolling restart"])
@pytest.mark.parametrize("edit", EDITS)
def test_an_edited_list_changes_no_table(edit: str, pause_ms: int) -> None:
    world = started()
    before = tables(world)
    restart_with(world, EDITS[edit], pause_ms)
    settle(world)
    assert tables(world) == before


def test_the_added_names_wait_until_they_are_joined() -> None:
    world = started()
    restart_with(world, "abcde")
    for pod in "de":
        assert f"dynamo cluster join {pod}" in reason(world, pod)
        commit(world, "join", pod)
    settle(world)
    assert world.nodes["e"].table.names == tuple("abcde")
    assert put(world, "e", "k", w=3)


@pytest.mark.parametrize("loss", ["removed", "wiped", "removed and wiped"])
def test_an_edited_list_changes_no_table_after_a_founder_was_lost(loss: str) -> None:
    world = started("d")
    if "removed" in loss:
        world.kill("c")
        world.run(10_000)
        commit(world, "remove", "c")
        settle(world)
    before = tables(world)
    if "wiped" in loss:
        world.wipe("c")
    restart_with(world, "abcde")
    if "removed" in loss:
        world.kill("c")
    settle(world)
    assert tables(world) == before


@pytest.mark.invariant("G10")
@pytest.mark.quick
def test_a_founder_that_ignores_its_own_state_cannot_complete_its_poll(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = started()
    before = tables(world)
    has_state, contradicts = Bootstrap._has_ring_state, Bootstrap._contradicts_ring
    monkeypatch.setattr(
        Bootstrap, "_has_ring_state", lambda x: x._cluster.name != "a" and has_state(x)
    )
    monkeypatch.setattr(
        Bootstrap, "_contradicts_ring", lambda x: x._cluster.name != "a" and contradicts(x)
    )
    restart_with(world, "abcde")
    settle(world)
    assert tables(world) == before


def lose_creator(statuses: str = "", has_table: bool = False) -> PodScheduler:
    """Return a ring whose creator lost its disk after sending b the id and a part of the state."""
    world = PodScheduler(1, FOUNDERS)
    for pod in FOUNDERS:
        world.start(pod)
    world.run(2_000)
    assert not world.rings
    ring = tuple(world.nodes[pod].components.bootstrap._disk for pod in FOUNDERS)
    node = world.nodes["b"]
    node.lineage.admit("a", [m.Origin(ring, 0)], world.now_ms)
    node.cluster.merge_all([(f"w/{name}", (1, IN, 1, 0)) for name in statuses])
    if has_table:
        members = [node.cluster.member(pod) for pod in FOUNDERS]
        first = OwnershipTable(members, CONFIG.n, CONFIG.partitions)
        for partition, ownership in enumerate(first.ownerships):
            node.cluster.adopt(partition, ownership)
    world.wipe("a")
    world.run(2_000)
    return world


@pytest.mark.parametrize(
    ("statuses", "has_table"), [("", False), ("ab", False), ("abc", False), ("ab", True)]
)
def test_the_ring_forms_if_its_creator_is_lost_early(statuses: str, has_table: bool) -> None:
    world = lose_creator(statuses, has_table)
    world.start("a")
    settle(world)
    assert {node.table.names for node in world.nodes.values()} == {tuple(FOUNDERS)}
    assert len(world.rings) == 1


@pytest.mark.parametrize(
    ("edit", "statuses", "has_table"),
    [
        ("longer", "", False),
        ("longer", "ab", True),
        ("shorter", "", False),
        ("shifted", "", False),
        ("changed", "c", False),
        ("changed", "", True),
    ],
)
def test_a_founder_without_the_state_waits_for_the_original_list(
    edit: str, statuses: str, has_table: bool
) -> None:
    world = lose_creator(statuses, has_table)
    restart_with(world, EDITS[edit])
    assert all(node.cluster.desired_statuses.keys() <= {*statuses} for node in world.nodes.values())
    if not has_table:
        assert "original list of founders" in reason(world, "b")
    restart_with(world, "abc")
    assert world.run(SETTLE_LIMIT_MS, world.is_settled)
    assert {node.table.names for node in world.nodes.values()} == {tuple(FOUNDERS)}


def test_the_campaign_notices_a_bootstrap_that_depends_on_the_list(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def has_all_listed(self: Bootstrap) -> bool:
        return {*self._founders} <= self._cluster.desired_statuses.keys()

    monkeypatch.setattr(Bootstrap, "_has_ring_state", has_all_listed)
    monkeypatch.setattr(Bootstrap, "_contradicts_ring", lambda _: False)
    assert any(violation.startswith("G10") for seed in range(60) for violation in run(seed))
