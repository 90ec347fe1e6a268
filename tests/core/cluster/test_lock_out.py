"""A node that cannot read the frames of a ring with groups is DOWN, although it still sends."""

from dynamo.core.base import groups
from dynamo.core.base import messages as m
from tests.support.rings.manual.mixed_releases import MixedReleaseManualRing


def downgraded() -> tuple[MixedReleaseManualRing, str]:
    """Return a ring with groups in which a replica of "k" has been downgraded, and that node."""
    hand = MixedReleaseManualRing()
    old = hand.owners()[2]
    for name in hand.names:
        if name != old:
            groups.mark_in_use(hand.stores[name], hand.nodes[name].turn)
    hand.old.add(old)
    hand.lose = lambda src, dst, message: dst == old
    hand.run(1_000)
    return hand, old


def states(hand: MixedReleaseManualRing, name: str) -> set[str]:
    return {node.detector.state(name) for node in hand.nodes.values() if node.name != name}


def test_a_locked_out_node_is_down_until_it_is_upgraded():
    hand, old = downgraded()
    assert states(hand, old) == {"down"}
    response = hand.put(hand.owners()[0], w=m.ALL)
    assert [hint_target for _, hint_target in response.stand_ins] == [old]
    hand.heal()
    hand.upgrade(old)
    assert states(hand, old) == {"up"}
    assert hand.values(old) == ["v"]
    assert [node.detector.peers_not_up for node in hand.nodes.values()] == [0] * 4


def test_old_gossip_does_not_lock_out_a_node_that_responds_to_probes():
    hand, old = downgraded()
    hand.heal()
    hand.run(200)
    for _ in range(300):
        hand.run(1)
        assert states(hand, old) == {"up"}
