"""After the faults end, the simulated operator removes every node that the ring waits for."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from dynamo.core.cluster.items import OUT, REMOVED, DesiredStatus
from dynamo.sim.admin.operators import Step, StepRunner
from dynamo.sim.checkers.oracle import Oracle
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.failures.limits import LossLimits
from dynamo.sim.hardware.network import Network, NetworkConditions
from tests.support.rings.simulated.config import CONFIG

pytestmark = pytest.mark.thorough

SLOW_TIMERS = {"probe_ms": 200, "suspicion_ms": 400, "exchange_ms": 2_000}


def started_world(nodes: int, n: int) -> CheckedWorld:
    config = replace(CONFIG, partitions=1, n=n, first_site="eu", **SLOW_TIMERS)
    names = [f"n{number + 1}" for number in range(nodes)]
    network = Network(random.Random(1), NetworkConditions())
    network.sites |= dict.fromkeys(names, "eu")
    world = CheckedWorld(5, names, config, network, Oracle())
    world.judges = []
    for name in names:
        world.start(name)
    world.run_until(300)
    return world


def set_status(world: CheckedWorld, via: str, name: str, status: int) -> None:
    """Change a node's status on one node, as a commit does."""
    host = world.hosts[via]
    host.node.cluster.change(f"w/{name}", DesiredStatus(2, status, 1, 0))
    world.wants_turn(host)


def remove_lost_nodes(world: CheckedWorld) -> None:
    StepRunner(world, LossLimits(world), ()).remove_lost_nodes()


def test_lost_node_whose_join_was_aborted_is_removed() -> None:
    """Tombstone purges wait for it."""
    world = started_world(3, n=3)
    world.add_host("n4", "eu")
    world.start("n4")
    world.run_until(600)
    set_status(world, "n1", "n4", OUT)
    world.run_until(700)
    world.destroy_host("n4")
    world.run_until(2_000)
    remove_lost_nodes(world)
    assert world.census.status("n4") == REMOVED


def test_abandoned_staged_change_is_cleared_if_a_running_removed_node_blocks_the_ring() -> None:
    world = started_world(3, n=2)
    removed, remaining = world.table.owners(0)
    set_status(world, remaining, removed, REMOVED)
    for via in sorted({*world.hosts} - {removed}):
        world.hosts[via].node.components.changes.handlers["stage"]({"verb": "leave", "node": via})
        world.wants_turn(world.hosts[via])
    world.run_until(world.now_ms + 1_000)
    remove_lost_nodes(world)
    assert world.census.forced(removed)


def test_operator_waits_for_the_commits_of_a_site_that_was_cut_off() -> None:
    """A removal that needs force may reach the other members only after the faults have ended."""
    world = started_world(3, n=2)
    removed, remaining = world.table.owners(0)
    world.oracle.isolated_sites.add("us")
    world.at(world.now_ms + 1_000, set_status, world, remaining, removed, REMOVED)
    remove_lost_nodes(world)
    assert world.census.forced(removed)


@pytest.mark.parametrize("has_lost_data", [False, True])
def test_a_removal_is_forced_later_only_if_a_replica_cannot_sync_without_it(has_lost_data) -> None:
    world = started_world(4, n=3)
    removed, damaged, _ = world.table.owners(0)
    (spare,) = {*world.hosts} - {*world.table.owners(0)}
    world.kill(removed)
    world.kill(spare)  # so that the partition cannot move yet
    world.run_until(3_000)
    changes = StepRunner(world, LossLimits(world), ())
    changes._run(Step(world.now_ms, "remove", (removed,)))
    assert world.census.status(removed) == REMOVED
    if has_lost_data:
        world.wipe(damaged)
        world.start(damaged)
    world.run_until(world.now_ms + 5_000)
    assert changes.force_advised_removals() == has_lost_data
    assert world.census.forced(removed) == has_lost_data


@pytest.mark.parametrize("removed", [1, 2])
def test_a_partition_is_lost_only_if_all_its_replicas_are_removed(removed: int) -> None:
    world = started_world(5, n=2)
    names = tuple(world.table.owners(0))[:removed]
    for name in names:
        world.kill(name)
    world.run_until(3_000)
    StepRunner(world, LossLimits(world), ())._run(Step(world.now_ms, "remove", names, force=True))
    assert {*names}.isdisjoint(world.census.table.owners(0))
    assert (0 in world.census.lost_partitions) == (removed == 2)
