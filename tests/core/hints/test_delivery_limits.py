"""Hinted handoff is bounded, and one undeliverable hint does not block others."""

from __future__ import annotations

from dynamo.core.base import messages as m
from tests.support.rings.manual.base import ManualRing


def test_in_flight_hints_per_target_are_bounded_in_bytes():
    """Regression: on a slow link, a window of large hints timed out and was resent."""
    manual_ring = ManualRing(hint_batch_bytes=100_000)
    a, b, c = manual_ring.owners()
    manual_ring.kill(c)
    manual_ring.run(400)
    for i in range(12):
        manual_ring.put(a, "v" * 60_000, key=f"k{i}", put_id=f"k{i}", ms=4)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.ReplicateOk) and src == c
    manual_ring.sent.clear()
    manual_ring.start(c)
    manual_ring.run(300)
    for src in (a, b):
        sent = [x for s, d, x in manual_ring.sent if (s, d, type(x)) == (src, c, m.Replicate)]
        flying = [len(x.obj) for x in sent if x.req]  # the rest are anti-entropy pushes
        assert sum(flying) <= 100_000 + 60_100
    manual_ring.settle()
    assert [len(manual_ring.values(c, f"k{i}")) for i in range(12)] == [1] * 12


def test_undeliverable_hint_does_not_block_others():
    manual_ring = ManualRing(hint_batch_bytes=50_000, background_timeout_ms=300)
    a, b, c = manual_ring.owners()
    manual_ring.kill(c)
    manual_ring.run(400)
    manual_ring.put(a, "v" * 60_000, key="large", put_id="large", ms=4)
    for i in range(5):
        manual_ring.put(a, "small", key=f"k{i}", put_id=f"k{i}", ms=4)
    manual_ring.start(c)
    manual_ring.lose = lambda src, dst, msg: (
        isinstance(msg, (m.Roots, m.State, m.Keys))
        or (isinstance(msg, m.Replicate) and len(msg.obj) > 50_000)
    )
    manual_ring.run(1_500)
    assert [manual_ring.values(c, f"k{i}") for i in range(5)] == [["small"]] * 5
