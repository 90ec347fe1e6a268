"""A node that cannot read the frames of a ring with groups is DOWN, although it still sends."""

from dynamo.core.base import groups
from dynamo.core.base import messages as m
from tests.support.rings.manual.mixed_releases import MixedReleaseManualRing


def downgraded() -> tuple[MixedReleaseManualRing, str]:
    """Return a ring with groups in which a replica of "k" has been downgraded, and that node."""
    manual_ring = MixedReleaseManualRing()
    old = manual_ring.owners()[2]
    for name in manual_ring.names:
        if name != old:
            groups.mark_in_use(manual_ring.stores[name], manual_ring.nodes[name].turn)
    manual_ring.old.add(old)
    manual_ring.lose = lambda src, dst, message: dst == old
    manual_ring.run(1_000)
    return manual_ring, old


def states(manual_ring: MixedReleaseManualRing, name: str) -> set[str]:
    return {node.detector.state(name) for node in manual_ring.nodes.values() if node.name != name}


def test_a_locked_out_node_is_down_until_it_is_upgraded():
    manual_ring, old = downgraded()
    assert states(manual_ring, old) == {"down"}
    response = manual_ring.put(manual_ring.owners()[0], w=m.ALL)
    assert [hint_target for _, hint_target in response.stand_ins] == [old]
    manual_ring.heal()
    manual_ring.upgrade(old)
    assert states(manual_ring, old) == {"up"}
    assert manual_ring.values(old) == ["v"]
    assert [node.detector.peers_not_up for node in manual_ring.nodes.values()] == [0] * 4


def test_old_gossip_does_not_lock_out_a_node_that_responds_to_probes():
    manual_ring, old = downgraded()
    manual_ring.heal()
    manual_ring.run(200)
    for _ in range(300):
        manual_ring.run(1)
        assert states(manual_ring, old) == {"up"}
