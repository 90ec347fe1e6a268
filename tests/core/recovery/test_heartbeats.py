"""Heartbeats for rollback detection are counted while a peer is down."""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.recovery.rollback import BEAT_ROUNDS
from tests.support.rings.manual.base import ManualRing


def test_rollback_is_detected_while_one_of_two_peers_is_down():
    """D6: a disk restored to a state from that period must still be recognized as old."""
    manual_ring = ManualRing(gossip_ms=20)
    a, b, c = manual_ring.owners()
    manual_ring.kill(c)
    manual_ring.kill(a)
    manual_ring.start(a)
    manual_ring.run(1_500)
    copy = manual_ring.stores[a].snapshot()
    for i in range(4):
        manual_ring.put(a, f"v{i}", key=f"k{i}", put_id=f"k{i}", w=1)
        manual_ring.run(BEAT_ROUNDS * manual_ring.config.gossip_ms + 50)
    manual_ring.kill(a)
    manual_ring.stores[a].restore(copy)
    manual_ring.stores[a].unclean = False
    manual_ring.start(a)
    manual_ring.run(1_500)
    assert manual_ring.nodes[a].stats["rolled_back"] == 1


def test_heartbeats_of_an_unverified_old_disk_do_not_hide_its_rollback():
    """The old disk stores data and restarts while it reaches only n2, which missed the lost run."""
    manual_ring = ManualRing(4, gossip_ms=20)
    beat_ms = BEAT_ROUNDS * manual_ring.config.gossip_ms + 50
    manual_ring.kill("n1")
    copy = manual_ring.stores["n1"].snapshot()
    manual_ring.isolate("n2")
    manual_ring.start("n1")
    manual_ring.run(100)
    manual_ring.kill("n1")

    manual_ring.stores["n1"].restore(copy)
    manual_ring.stores["n1"].unclean = False
    manual_ring.isolate("n1", "n2")
    manual_ring.start("n1")
    manual_ring.run(400)
    for i in range(3):
        assert isinstance(manual_ring.put("n1", f"v{i}", key=f"k{i}", w=1, ms=beat_ms), m.PutOk)
    manual_ring.kill("n1")
    manual_ring.heal()
    manual_ring.start("n1")
    manual_ring.run(100)
    assert manual_ring.nodes["n1"].stats["rolled_back"] == 1
