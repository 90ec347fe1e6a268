"""Superseded put ids across restarts, lost rows and reordered messages."""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from tests.support.hand import Hand


def test_what_a_row_lost_elsewhere_had_superseded_is_believed_again():
    """D5: an id that came with a write counts no longer than the row that it came for."""
    hand = Hand()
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
    hand.stores[a].put(OBJECTS, hand.skey(), old)  # a power cut took what had not been synced
    hand.stores[a].commit()
    hand.stores[c].delete(OBJECTS, hand.skey())
    hand.stores[c].commit()
    hand.start(a)
    hand.start(c)
    hand.settle(2_000)
    assert hand.read(b) == ["acked", "other"]


def test_a_second_dot_of_what_was_replaced_stays_hidden_after_a_restart():
    """D5: who hides a value has to know that it does, for as long as the row has it."""
    hand = Hand(timeout_ms_max=200)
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


def test_an_id_that_comes_after_its_row_hides_what_the_row_still_holds():
    hand = Hand(timeout_ms_max=200)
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
    hand.run(400)  # rows come by comparison first, and hints later
    hand.settle()
    hand.run(3_000)  # longer than ids are kept
    assert [hand.read(name) for name in (a, b, c)] == [["next", "old", "y"]] * 3
