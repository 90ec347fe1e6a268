"""Heartbeats for rollback detection are counted while a peer is down."""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.safety.rollback import BEAT_ROUNDS
from tests.support.rings.manual.base import ManualRing


def test_rollback_is_detected_while_one_of_two_peers_is_down():
    """D6: a disk restored to a state from that period must still be recognized as old."""
    hand = ManualRing(gossip_ms=20)
    a, b, c = hand.owners()
    hand.kill(c)
    hand.kill(a)
    hand.start(a)
    hand.run(1_500)
    copy = hand.stores[a].snapshot()
    for i in range(4):
        hand.put(a, f"v{i}", key=f"k{i}", put_id=f"k{i}", w=1)
        hand.run(BEAT_ROUNDS * hand.config.gossip_ms + 50)
    hand.kill(a)
    hand.stores[a].restore(copy)
    hand.stores[a].unclean = False
    hand.start(a)
    hand.run(1_500)
    assert hand.nodes[a].stats["rolled_back"] == 1


def test_heartbeats_of_an_unverified_old_disk_do_not_hide_its_rollback():
    """The old disk stores data and restarts while it reaches only n2, which missed the lost run."""
    hand = ManualRing(4, gossip_ms=20)
    beat_ms = BEAT_ROUNDS * hand.config.gossip_ms + 50
    hand.kill("n1")
    copy = hand.stores["n1"].snapshot()
    hand.isolate("n2")
    hand.start("n1")
    hand.run(100)
    hand.kill("n1")

    hand.stores["n1"].restore(copy)
    hand.stores["n1"].unclean = False
    hand.isolate("n1", "n2")
    hand.start("n1")
    hand.run(400)
    for i in range(3):
        assert isinstance(hand.put("n1", f"v{i}", key=f"k{i}", w=1, ms=beat_ms), m.PutOk)
    hand.kill("n1")
    hand.heal()
    hand.start("n1")
    hand.run(100)
    assert hand.nodes["n1"].stats["rolled_back"] == 1
