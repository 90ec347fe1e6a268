"""A burst of updates to a large CRDT is spread over steps, and other keys are served meanwhile."""

from __future__ import annotations

from collections import Counter

import pytest

from dynamo.core.base import messages as m
from dynamo.core.coordinator.pacing import HEAVY_BYTES, QUEUE_SHARE
from dynamo.core.values import crdt as cv
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough

COUNT = [[[cv.COUNTER, "n"]], cv.INCREMENT, 1]


def burst(count: int, timeout_ms: int = 1000, **config: int) -> tuple[ManualRing, str]:
    """A ring with a large map, and increments that will all arrive in the next step."""
    hand = ManualRing(3, timeout_ms_max=1000, **config)
    hand.run(1000)
    node = hand.owners()[0]
    hand.update(node, cv.MAP, [[[cv.REGISTER, "r"]], cv.WRITE, bytes(HEAVY_BYTES)], put_id="big")
    hand.replies.clear()
    for i in range(count):
        hand.update(node, cv.MAP, COUNT, put_id=f"p{i}", timeout_ms=timeout_ms, ms=0)
    return hand, node


def outcomes(hand: ManualRing) -> Counter[object]:
    return Counter(r.code if isinstance(r, m.Failed) else "ok" for r in hand.replies)


def test_other_keys_overtake_a_burst_and_every_update_is_applied_once():
    hand, node = burst(20)
    hand.update(node, cv.MAP, COUNT, put_id="p19", attempt=1, ms=0)  # a retry of a queued update
    small = hand.update(node, cv.MAP, COUNT, put_id="s", key="small", ms=4)
    assert isinstance(small, m.PutOk)
    assert len(hand.replies) <= 3
    hand.run(100)
    assert outcomes(hand) == {"ok": 22}
    assert hand.merged(node)["n"] == 20
    assert not hand.nodes[node].operations.pending


def test_updates_that_wait_too_long_are_rejected_in_time_and_not_applied():
    hand, node = burst(50, timeout_ms=40)
    hand.run(40)
    counts = outcomes(hand)
    assert set(counts) == {"ok", m.OVERLOADED}
    assert counts.total() == 50
    assert hand.merged(node)["n"] == counts["ok"]


def test_a_full_queue_leaves_capacity_for_other_keys():
    hand, node = burst(100, pending_ops_max=4 * QUEUE_SHARE)
    assert isinstance(hand.put(node, key="other", ms=50), m.PutOk)
    assert outcomes(hand) == {"ok": 6, m.OVERLOADED: 95}


def test_a_retry_moves_to_another_replica_only_when_the_first_is_unreachable():
    hand, first = burst(0)
    second, add = hand.owners()[1], [[[cv.SET, "s"]], cv.ADD, b"x"]
    assert hand.update(second, cv.MAP, add, put_id="a", attempt=1).code == m.OVERLOADED
    hand.isolate(first)
    hand.run(3000)
    assert isinstance(hand.update(second, cv.MAP, add, put_id="a", attempt=2, ms=200), m.PutOk)
