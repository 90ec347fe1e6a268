"""Deleted keys stay deleted when a node has missed a tombstone collection."""

from __future__ import annotations

import pytest

from dynamo.core.cluster import ring
from dynamo.core.cluster.items import REMOVED, DesiredStatus
from dynamo.core.cluster.ring import DONE
from tests.support.rings.manual.tombstones import collecting_ring, delete, rows


@pytest.mark.parametrize("joined_late", [False, True])
def test_removed_node_that_missed_a_collection_does_not_resurrect_keys(joined_late):
    """Y5 regression: its initial mark passed for a collection, so its old rows were accepted."""
    hand = collecting_ring()
    a, b, c = hand.owners()
    d = next(name for name in hand.names if name not in hand.owners())
    if joined_late:
        hand.nodes[c].components.marks._base += 5_000  # higher than any mark in the ring so far
    hand.put(a, "v")
    hand.isolate(c)
    hand.run(400)
    ownership = ring.proposal(
        hand.nodes[a].table.ownerships[hand.partition()].round + 1, DONE, (a, b, d), ()
    )
    for name in (a, b, d):
        hand.nodes[name].cluster.change(f"w/{c}", DesiredStatus(2, REMOVED, 1, 0))
        hand.nodes[name].cluster.adopt(hand.partition(), ownership)
    hand.run(1_000)
    assert hand.values(d) == ["v"]
    delete(hand, via=a)
    hand.run(2_500)
    assert [rows(hand)[name] for name in (a, b, d)] == [0, 0, 0], (
        "the remaining nodes agreed to collect the tombstone"
    )
    hand.settle(2_000)
    assert [hand.read(name) for name in (a, b, d)] == [[], [], []]
    assert hand.nodes[c].cluster.has_departed(c)


def test_joiner_that_missed_a_later_collection_does_not_resurrect_keys():
    """Y5 regression: a mark that it had only heard of passed for its own collection."""
    hand = collecting_ring()
    a, b, c = hand.owners()
    for name in hand.names:
        if name != c:  # only c is still in its first boot on an empty disk
            hand.kill(name)
            hand.start(name)
            hand.run(60)
    hand.nodes[a].cluster.merge(f"c/{hand.partition()}", [1_003])
    hand.run(1_500)
    d = next(name for name in hand.names if name not in hand.owners())
    hand.put(a, "v")
    hand.isolate(c)
    hand.run(400)
    round_ = hand.nodes[a].table.ownerships[hand.partition()].round
    ownership = ring.proposal(round_ + 1, DONE, (a, b, d), ())
    for name in (a, b, d):
        hand.nodes[name].cluster.change(f"w/{c}", DesiredStatus(2, REMOVED, 1, 0))
        hand.nodes[name].cluster.adopt(hand.partition(), ownership)
    hand.run(1_000)
    delete(hand, via=a)
    hand.run(4_000)
    assert [rows(hand)[name] for name in (a, b, d)] == [0, 0, 0], "the tombstone was collected"
    hand.settle(2_000)
    assert [hand.read(name) for name in (a, b, d)] == [[], [], []]
