"""Superseded put ids across restarts, lost rows and reordered messages."""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from tests.support.manual_ring import ManualRing


def test_value_is_visible_again_after_its_successor_is_lost_everywhere():
    """D5: an id marked superseded by a replicated write is valid only while that row exists."""
    hand = ManualRing()
    a, b, c = hand.owners()
    hand.put(a, "acked")
    seen = hand.get(a).context
    hand.put(b, "other", mode=m.BLIND)
    old = hand.record(a)
    hand.lose = lambda src, dst, message: dst == b or (src, dst) == (c, a)
    hand.put(a, "newer", mode=m.CAUSAL, context=seen, w=2, ms=3)
    assert hand.values(c) == ["newer", "other"]
    hand.kill(a)
    hand.kill(c)
    # As if a power failure lost unsynced writes.
    hand.stores[a].put(OBJECTS, hand.storage_key(), old)
    hand.stores[a].commit()
    hand.stores[c].delete(OBJECTS, hand.storage_key())
    hand.stores[c].commit()
    hand.start(a)
    hand.start(c)
    hand.settle(2_000)
    assert hand.read(b) == ["acked", "other"]


def test_duplicate_of_a_superseded_put_stays_hidden_after_a_restart():
    """D5: a node must remember a superseded id for as long as the row holds its value."""
    hand = ManualRing(timeout_ms_max=200)
    a, b, c = hand.owners()
    hand.isolate(a)
    hand.run(400)
    hand.put(a, "old", mode=m.BLIND, w=1)
    hand.put(a, "first", mode=m.BLIND, w=1)
    hand.put(a, "y", mode=m.BLIND, w=1)
    hand.put(b, "first", attempt=1, mode=m.BLIND)
    hand.put(b, "next", mode=m.CAUSAL, context=hand.context(b))
    hand.settle()
    assert hand.read(b) == ["next", "old", "y"]
    for name in hand.names:
        hand.kill(name)
        hand.start(name)
        hand.run(300)
    hand.run(2_500)  # longer than ids are kept
    assert [hand.read(name) for name in (a, b, c)] == [["next", "old", "y"]] * 3


def test_superseded_id_arriving_after_its_row_hides_the_duplicate():
    hand = ManualRing(timeout_ms_max=200)
    a, b, c = hand.owners()
    hand.isolate(a)
    hand.run(400)
    for value in ("old", "first", "y"):
        hand.put(a, value, mode=m.BLIND, w=1)
    hand.put(b, "first", attempt=1, mode=m.BLIND)
    hand.put(b, "next", mode=m.CAUSAL, context=hand.context(b))
    hand.lose = lambda src, dst, message: (
        isinstance(message, m.Replicate) and message.req and dst == a
    )
    for node in hand.nodes.values():
        node.exchange.hurry_all()
    hand.run(400)  # anti-entropy delivers the rows before the hints arrive
    hand.settle()
    hand.run(3_000)  # longer than ids are kept
    assert [hand.read(name) for name in (a, b, c)] == [["next", "old", "y"]] * 3
