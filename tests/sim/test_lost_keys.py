"""Simulated rings that lose more than their replicas can repair report it, and only then."""

from __future__ import annotations

import pytest

from dynamo.client.protocol.params import GetParams
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.recovery.rollback import BEAT_ROUNDS
from dynamo.sim.hardware.network import across
from tests.support.rings.simulated.faults import FaultSimulatedRing

pytestmark = pytest.mark.thorough

KEYS = [ring.full_key(b"sim", b"key%d" % number) for number in range(20)]


@pytest.mark.parametrize("wiped", [("n2",), ("n2", "n3")])
@pytest.mark.parametrize("is_wiped_first", [True, False])
def test_unreadable_rows_are_reported_only_if_no_replica_has_them(wiped, is_wiped_first) -> None:
    cluster = FaultSimulatedRing()
    world = cluster.world
    for key in KEYS:
        cluster.put(key=key)
    stored = [storage_key for storage_key, _ in cluster.disk("n1").scan(OBJECTS)]
    for name in wiped if is_wiped_first else ("n2", "n3"):
        world.kill(name)
    world.block("n1", OBJECTS, stored[4], stored[12], "")
    if not is_wiped_first:
        world.hosts["n1"].node.components.scrub.read_all()
        cluster.run(300)
    for name in wiped:
        world.wipe(name)
    world.heal()
    cluster.run(4_000)

    views = [host.node.components.loss_outcomes.view() for host in world.hosts.values()]
    lost = 8 if len(wiped) == 2 else 0
    assert [view["gone"]["keys"] for view in views] == [lost, 0, 0]
    assert not any(view["healing"]["arcs"] for view in views)
    assert len(list(cluster.disk("n2").scan(OBJECTS))) == len(KEYS) - lost
    assert bool(world.hosts["n1"].node.latest_loss_ms) == bool(lost)
    assert world.unsettled() == ("", "")


@pytest.mark.parametrize("first", ["n1", "n2", "n3"])
def test_one_disk_that_is_lost_before_the_first_sync_is_no_loss(first) -> None:
    """The ring has started with two nodes, so no partition has synced."""
    cluster = FaultSimulatedRing(stopped=["n3"])
    world = cluster.world
    cluster.run(3_000)
    assert all(cluster.put(key=key).response for key in KEYS)
    world.wipe("n2")
    world.kill("n1")
    for name in world.hosts:
        world.start(name)
    world.network.cut(across([[x] for x in world.hosts if x != first]), False)
    cluster.run(4_000)  # only `first` reaches both others, so it syncs first
    world.heal()
    cluster.run(4_000)
    assert not any(host.node.replica.losses for host in world.hosts.values())
    reads = [cluster.ask(m.Get, GetParams(m.ALL, 0, 0), "n1", key) for key in KEYS]
    assert all(read.response.values for read in reads)


def test_wiped_nodes_that_start_first_are_accepted_by_the_one_that_kept_its_disk() -> None:
    """They confirm each other, and do not know that it ignores their lower boot numbers."""
    cluster = FaultSimulatedRing()
    world = cluster.world
    for key in KEYS:
        cluster.put(key=key)
    cluster.run(BEAT_ROUNDS * world.config.gossip_ms)
    world.kill("n1")
    for name in "n2", "n3":
        world.wipe(name)
    for name in "n2", "n3", "n1":
        world.start(name)
        cluster.run(1_000)
    cluster.run(20_000)
    assert world.unsettled() == ("", "")
    assert len(list(cluster.disk("n2").scan(OBJECTS))) == len(KEYS)
