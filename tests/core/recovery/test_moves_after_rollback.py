"""A node that has recovered from an old disk stays synced through the moves that follow."""

import pytest

import dynamo.sim
from dynamo.core.cluster.ring import STABLE, proposal


@pytest.fixture
def ring():
    """The first replica of the only partition has just been rolled back, and has synced again."""
    with dynamo.sim.Ring(nodes=4, partitions=1) as ring:
        name = ring.world.table.owners(0)[0]
        image = ring.world.hosts[name].disk.snapshot()
        ring.client().put("k", "v", w="all")
        ring.stop(name)
        ring.start(name)
        ring.kill(name)
        ring.world.take_back(name, image, told=False)
        ring.start(name)
        ring.wait_converged()
        assert ring.world.hosts[name].node.stats["rolled_back"] == 1
        yield ring


def test_it_votes_to_replace_a_dead_replica(ring):
    restored, dead, _ = ring.world.table.owners(0)
    node = ring.world.hosts[restored].node
    syncs = node.stats["arcs_synced"]
    ring.kill(dead)
    ring.remove(dead, timeout=8)
    assert ring.client().get("k", r="all") == "v"
    assert node.stats["arcs_synced"] == syncs


def test_it_stays_synced_after_missing_a_change_that_keeps_the_replicas(ring):
    restored, dead, other = ring.world.table.owners(0)
    ring.kill(dead)
    ring.world.hosts[other].node.cluster.adopt(0, proposal(1, STABLE, (other, restored, dead), ()))
    assert ring.client(via=other).get("k") == "v"
    ring.advance(1)
    assert ring.client(via=other).get("k") == "v"
