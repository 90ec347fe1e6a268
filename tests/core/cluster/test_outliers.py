"""Slow nodes change only the order in which replicas are asked (L4, L5)."""

from __future__ import annotations

import pytest

from dynamo.core.cluster.peer_history import STALLS
from tests.support.rings.manual.base import ManualRing


@pytest.mark.invariant("L4")
def test_slow_replicas_are_asked_last_but_still_count() -> None:
    """Invariant L4."""
    manual_ring = ManualRing(4)
    slow, via, third = owners = manual_ring.owners()
    for node in manual_ring.nodes.values():
        node.components.outliers._decide = lambda: None
        node.detector.outliers, node.detector.slow = {slow: None}, {slow}
    assert list(manual_ring.nodes[via].detector.in_order([slow, third])) == [third, slow]
    assert sorted(manual_ring.put(via, "v", w=3, pw=3).acked) == sorted(owners)
    assert manual_ring.read(via, r=3) == ["v"]
    assert manual_ring.owners() == owners
    for name in (via, third):
        manual_ring.kill(name)
    manual_ring.run(600)
    (other,) = set(manual_ring.names) - set(owners)
    assert manual_ring.read(other, r=1) == ["v"]


@pytest.mark.invariant("L5")
@pytest.mark.parametrize(("nodes", "slow_max"), [(3, 1), (4, 1), (5, 2)])
def test_a_node_considers_fewer_than_half_of_its_site_slow(nodes: int, slow_max: int) -> None:
    """Invariant L5."""
    node = ManualRing(nodes).nodes["n1"]
    outliers = node.components.outliers
    for count, peer in enumerate(outliers._peers.values(), 1):
        peer.reason = (STALLS, 300)
        outliers.on_state_changes()
        assert len(node.detector.opinion) == (count if count <= slow_max else 0)
