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
    manual_ring = collecting_ring()
    a, b, c = manual_ring.owners()
    d = next(name for name in manual_ring.names if name not in manual_ring.owners())
    if joined_late:
        manual_ring.nodes[
            c
        ].components.marks._base += 5_000  # higher than any mark in the ring so far
    manual_ring.put(a, "v")
    manual_ring.isolate(c)
    manual_ring.run(400)
    ownership = ring.proposal(
        manual_ring.nodes[a].table.ownerships[manual_ring.partition()].round + 1,
        DONE,
        (a, b, d),
        (),
    )
    for name in (a, b, d):
        manual_ring.nodes[name].cluster.change(f"w/{c}", DesiredStatus(2, REMOVED, 1, 0))
        manual_ring.nodes[name].cluster.adopt(manual_ring.partition(), ownership)
    manual_ring.run(1_000)
    assert manual_ring.values(d) == ["v"]
    delete(manual_ring, via=a)
    manual_ring.run(2_500)
    assert [rows(manual_ring)[name] for name in (a, b, d)] == [0, 0, 0], (
        "the remaining nodes agreed to collect the tombstone"
    )
    manual_ring.settle(2_000)
    assert [manual_ring.read(name) for name in (a, b, d)] == [[], [], []]
    assert manual_ring.nodes[c].cluster.has_departed(c)


def test_joiner_that_missed_a_later_collection_does_not_resurrect_keys():
    """Y5 regression: a mark that it had only heard of passed for its own collection."""
    manual_ring = collecting_ring()
    a, b, c = manual_ring.owners()
    for name in manual_ring.names:
        if name != c:  # only c is still in its first boot on an empty disk
            manual_ring.kill(name)
            manual_ring.start(name)
            manual_ring.run(60)
    manual_ring.nodes[a].cluster.merge(f"c/{manual_ring.partition()}", [1_003])
    manual_ring.run(1_500)
    d = next(name for name in manual_ring.names if name not in manual_ring.owners())
    manual_ring.put(a, "v")
    manual_ring.isolate(c)
    manual_ring.run(400)
    round_ = manual_ring.nodes[a].table.ownerships[manual_ring.partition()].round
    ownership = ring.proposal(round_ + 1, DONE, (a, b, d), ())
    for name in (a, b, d):
        manual_ring.nodes[name].cluster.change(f"w/{c}", DesiredStatus(2, REMOVED, 1, 0))
        manual_ring.nodes[name].cluster.adopt(manual_ring.partition(), ownership)
    manual_ring.run(1_000)
    delete(manual_ring, via=a)
    manual_ring.run(4_000)
    assert [rows(manual_ring)[name] for name in (a, b, d)] == [0, 0, 0], (
        "the tombstone was collected"
    )
    manual_ring.settle(2_000)
    assert [manual_ring.read(name) for name in (a, b, d)] == [[], [], []]
