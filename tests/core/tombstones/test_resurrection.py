"""Deleted keys stay deleted when a node has missed a tombstone collection."""

from __future__ import annotations

import pytest

from dynamo.core.cluster import ring
from dynamo.core.cluster.items import REMOVED, Wish
from dynamo.core.cluster.ring import DONE
from tests.support.tombstones import delete, ring_in_hand, rows


@pytest.mark.parametrize("joined_late", [False, True])
def test_a_removed_node_that_never_heard_of_a_collection_brings_nothing_back(joined_late):
    """Y5: its mark counted as that of a sweep it had answered, and its old rows were taken."""
    hand = ring_in_hand()
    a, b, c = hand.owners()
    d = next(name for name in hand.names if name not in hand.owners())
    if joined_late:
        hand.nodes[c].marks._base += 5_000  # above all marks of its ring at the time
    hand.put(a, "v")
    hand.isolate(c)
    hand.run(400)
    register = ring.proposal(
        hand.nodes[a].table.registers[hand.arc()].round + 1, DONE, (a, b, d), ()
    )
    for name in (a, b, d):
        hand.nodes[name].cluster.change(f"w/{c}", Wish(2, REMOVED, 1, 0))
        hand.nodes[name].cluster.adopt(hand.arc(), register)
    hand.run(1_000)
    assert hand.values(d) == ["v"]
    delete(hand, via=a)
    hand.run(2_500)
    assert [rows(hand)[name] for name in (a, b, d)] == [0, 0, 0], (
        "collected: all that are left agreed"
    )
    hand.settle(2_000)
    assert [hand.read(name) for name in (a, b, d)] == [[], [], []]
    assert hand.nodes[c].cluster.gone(c)


def test_a_joiner_that_heard_of_a_collection_and_missed_a_later_one_brings_nothing_back():
    """Y5: a mark that it might not use itself passed for that of a sweep that it had answered."""
    hand = ring_in_hand()
    a, b, c = hand.owners()
    for name in hand.names:
        if name != c:  # which alone has a disk that began empty in this life
            hand.kill(name)
            hand.start(name)
            hand.run(60)
    hand.nodes[a].cluster.take(f"c/{hand.arc()}", [1_003])
    hand.run(1_500)
    d = next(name for name in hand.names if name not in hand.owners())
    hand.put(a, "v")
    hand.isolate(c)
    hand.run(400)
    round_ = hand.nodes[a].table.registers[hand.arc()].round
    register = ring.proposal(round_ + 1, DONE, (a, b, d), ())
    for name in (a, b, d):
        hand.nodes[name].cluster.change(f"w/{c}", Wish(2, REMOVED, 1, 0))
        hand.nodes[name].cluster.adopt(hand.arc(), register)
    hand.run(1_000)
    delete(hand, via=a)
    hand.run(4_000)
    assert [rows(hand)[name] for name in (a, b, d)] == [0, 0, 0], "collected"
    hand.settle(2_000)
    assert [hand.read(name) for name in (a, b, d)] == [[], [], []]
