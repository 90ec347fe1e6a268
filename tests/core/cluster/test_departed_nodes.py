"""A removed node learns the ring's state, and nodes outside the ring do not influence it."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.core.cluster.gossip import GONE_ROUNDS
from dynamo.core.cluster.items import IN, REMOVED, DesiredStatus
from dynamo.core.cluster.ringtime import SET_MS
from tests.support.rings.manual.gossip import GossipManualRing, items_message, removed, status_item

GOSSIP_MS = 20
ROUND_MS = 2 * GONE_ROUNDS * GOSSIP_MS  # enough for a gossip round of a removed node


def removed_after_its_own_change(key: str, desired: DesiredStatus) -> GossipManualRing:
    """Return a ring that removed n1 during a network partition, in which n1 changed an item."""
    some = GossipManualRing(gossip_ms=GOSSIP_MS, partitions=1)
    some.isolate("n1")
    some.cluster("n1").change(key, desired)
    some.cluster("n2").change("w/n1", DesiredStatus(2, REMOVED, 1, 0))
    some.run(100)
    some.heal()
    some.run(ROUND_MS)
    assert some.cluster("n1").status("n1") == REMOVED
    return some


def test_change_of_a_removed_node_does_not_reach_the_ring_through_an_empty_node() -> None:
    some = removed_after_its_own_change("w/n2", DesiredStatus(2, IN, 7, 0))
    some.kill("n3")
    some.wipe("n3")
    some.isolate("n2")
    some.start("n3", founders=(), seeds=["n1"], run=ROUND_MS)
    assert some.spoken("n1", "n3")
    some.heal()
    some.run(ROUND_MS)
    weights = {name: some.cluster(name).desired_statuses["n2"].weight for name in some.names}
    assert weights == {"n1": 7, "n2": 1, "n3": 1}


@pytest.mark.invariant("G2")
def test_removed_node_accepts_a_replica_that_only_it_had_removed() -> None:
    """Otherwise it could not restore its quarantined rows to that replica."""
    some = removed_after_its_own_change("w/n3", DesiredStatus(2, REMOVED, 1, 0))
    assert [some.cluster(name).status("n3") for name in some.names] == [IN, IN, IN]
    assert some.cluster("n1").is_member("n3")


def test_removed_node_with_a_rolled_back_disk_learns_the_current_replicas() -> None:
    some = GossipManualRing(gossip_ms=GOSSIP_MS, partitions=1)
    image = some.stores["n1"].snapshot()
    for _ in range(3):
        some.kill("n1")
        some.start("n1", run=30)
    removed(some)
    some.cluster("n2").adopt(0, ring.proposal(1, ring.STABLE, ("n2", "n3"), ()))
    some.stores["n1"].restore(image)
    some.isolate("n1")  # it learns only of its removal while it starts
    some.start("n1")
    some.tell("n2", "n1", items_message(some, [status_item("n1", REMOVED)]), ms=700)
    assert some.cluster("n1").status("n1") == REMOVED

    def is_from_an_earlier_boot(source: str, target: str, message: m.Message) -> bool:
        """Servers drop these messages."""
        is_stale = some.cluster(target).has_later_boot(source, some.nodes[source].boot)
        return is_stale and type(message) not in m.FROM_GHOST

    assert some.cluster("n2").has_later_boot("n1", some.nodes["n1"].boot)
    some.lose = is_from_an_earlier_boot
    some.run(ROUND_MS)
    assert some.cluster("n1").table.owners(0) == ("n2", "n3")


def test_clock_of_a_node_that_is_down_is_kept_only_if_it_is_a_member() -> None:
    some = GossipManualRing(partitions=1)
    some.epoch_ms = SET_MS
    some.start("n4", founders=(), seeds=["n1"], run=300)
    clocks = some.nodes["n1"].detector.clocks
    assert ("n3" in clocks, "n4" in clocks) == (True, True)
    some.kill("n3")
    some.kill("n4")
    some.run(700)
    assert ("n3" in clocks, "n4" in clocks) == (True, False)
