"""Which comparisons make an unsynced replica synced (X1, M3)."""

from __future__ import annotations

import pytest

from dynamo.core.rows import tree_rebuild
from tests.support.rings.manual.base import ManualRing


@pytest.mark.invariant("X1")
def test_a_wiped_replica_syncs_with_enough_replicas_to_overlap_every_write():
    """With R=1 and W=2, one other replica is not enough: it may be the one without the write."""
    manual_ring = ManualRing(partitions=1, r=1, w=2)
    a, b, c = manual_ring.owners()
    manual_ring.isolate(c)
    manual_ring.put(a, "v1")
    manual_ring.kill(a)
    manual_ring.kill(b)
    manual_ring.wipe(b)
    manual_ring.heal()
    manual_ring.start(b)
    manual_ring.run(1_500)
    assert manual_ring.nodes[c].trust.counts_toward_r(0)
    assert not manual_ring.nodes[b].trust.synced(0)
    manual_ring.start(a)
    manual_ring.run(2_500)
    assert manual_ring.nodes[b].trust.synced(0)
    assert manual_ring.values(b) == ["v1"]


@pytest.mark.invariant("M3")
def test_a_wiped_replica_does_not_match_replicas_whose_trees_are_unknown(monkeypatch):
    manual_ring = ManualRing(partitions=1)
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    for name in (a, b, c):
        manual_ring.kill(name)
    manual_ring.wipe(a)
    monkeypatch.setattr(tree_rebuild, "SLICE_ROWS", 0)
    assert manual_ring.start(b).replica.trees.unknown
    assert manual_ring.start(c).replica.trees.unknown
    monkeypatch.setattr(tree_rebuild, "SLICE_ROWS", 1)
    node = manual_ring.start(a)
    monkeypatch.setattr(tree_rebuild, "SLICE_ROWS", 0)
    assert node.replica.trees.known(0)
    manual_ring.run(1_500)
    assert not node.trust.synced(0)
    monkeypatch.undo()
    manual_ring.run(2_500)
    assert node.trust.synced(0)
    assert manual_ring.values(a) == ["v1"]
