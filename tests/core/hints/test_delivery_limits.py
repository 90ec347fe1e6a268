"""Hinted handoff is bounded, and one undeliverable hint does not block others."""

from __future__ import annotations

from dynamo.core.base import messages as m
from tests.support.rings.manual.base import ManualRing


def test_in_flight_hints_per_target_are_bounded_in_bytes():
    """Regression: on a slow link, a window of large hints timed out and was resent."""
    hand = ManualRing(hint_batch_bytes=100_000)
    a, b, c = hand.owners()
    hand.kill(c)
    hand.run(400)
    for i in range(12):
        hand.put(a, "v" * 60_000, key=f"k{i}", put_id=f"k{i}", ms=4)
    hand.hold = lambda src, dst, message: isinstance(message, m.ReplicateOk) and src == c
    hand.sent.clear()
    hand.start(c)
    hand.run(300)
    for src in (a, b):
        sent = [x for s, d, x in hand.sent if (s, d, type(x)) == (src, c, m.Replicate)]
        flying = [len(x.obj) for x in sent if x.req]  # the rest are anti-entropy pushes
        assert sum(flying) <= 100_000 + 60_100
    hand.settle()
    assert [len(hand.values(c, f"k{i}")) for i in range(12)] == [1] * 12


def test_undeliverable_hint_does_not_block_others():
    hand = ManualRing(hint_batch_bytes=50_000, background_timeout_ms=300)
    a, b, c = hand.owners()
    hand.kill(c)
    hand.run(400)
    hand.put(a, "v" * 60_000, key="large", put_id="large", ms=4)
    for i in range(5):
        hand.put(a, "small", key=f"k{i}", put_id=f"k{i}", ms=4)
    hand.start(c)
    hand.lose = lambda src, dst, msg: (
        isinstance(msg, (m.Roots, m.State, m.Keys))
        or (isinstance(msg, m.Replicate) and len(msg.obj) > 50_000)
    )
    hand.run(1_500)
    assert [hand.values(c, f"k{i}") for i in range(5)] == [["small"]] * 5
