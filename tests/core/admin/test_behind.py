"""A replica that may lack writes reports its partition as behind until its next sync."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from tests.support.rings.manual.base import ManualRing


def behind(hand: ManualRing, name: str) -> int:
    return hand.nodes[name].components.inspection.behind()["arcs"]


def test_replica_is_behind_after_its_full_disk_has_refused_a_write() -> None:
    hand = ManualRing(3, partitions=1, exchange_ms=1_000_000)
    hand.settle(100)
    assert behind(hand, "n3") == 0
    hand.stores["n3"].disk_full = True
    assert isinstance(hand.put("n1", "v"), m.PutOk)
    hand.stores["n3"].disk_full = False
    assert (hand.values("n3"), behind(hand, "n3")) == ([], 1)
    hand.settle(300)  # repairs the row
    hand.settle(50)  # finds the replicas equal
    assert (len(hand.values("n3")), behind(hand, "n3")) == (1, 0)


@pytest.mark.parametrize("has_refilled", [False, True])
def test_replica_is_behind_after_a_hint_if_a_peer_has_refilled(has_refilled: bool) -> None:
    """The lost disk may have had the only other copy of the hinted write."""
    hand = ManualRing(4, partitions=1, exchange_ms=1_000_000)
    target, second, third = hand.owners()
    (fallback,) = {*hand.names} - {*hand.owners()}
    hand.put(target, "old", key="other")
    hand.isolate(target, third)
    hand.run(500)
    assert isinstance(hand.put(second, "hinted"), m.PutOk)
    hand.forget_row(second)
    if has_refilled:
        hand.kill(second)
        hand.wipe(second)
        hand.start(second)
    hand.heal()
    hand.hold = lambda source, _, x: source == fallback and isinstance(x, m.Replicate)
    hand.run(500)
    hand.nodes[target].components.exchange.hurry_all()
    hand.run(50)
    assert (hand.values(target), behind(hand, target)) == ([], 0)
    hand.release()
    hand.run(3)
    assert (hand.values(target), behind(hand, target)) == (["hinted"], has_refilled)


def test_replica_is_not_behind_once_it_matches_although_its_walk_is_still_deferred() -> None:
    hand = ManualRing(2, partitions=1, exchange_ms=500)
    hand.settle(100)
    parts = hand.nodes["n1"].components
    parts.sender.on_backlog("n2", m.Backlog(30_000), hand.now)
    parts.exchange.peer_progress.peers["n2"].differing[0] = True  # hints have repaired it since
    assert behind(hand, "n1") == 1
    hand.run(1_500)
    assert behind(hand, "n1") == 0
