"""A read with NO_HINTS fails unless every fallback node confirms that it has no hint for the key.

Web sessions use such a read to prove that no logout is still waiting in a hint.
"""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.coordinator.hint_check import FAILED
from tests.support.rings.manual.base import ManualRing


def ring_with_a_value() -> tuple[ManualRing, str, str]:
    """Return a ring, a replica of the key, and a fallback node whose responses are held."""
    hand = ManualRing(5)
    replica = hand.owners()[0]
    hand.put(replica, "v")
    fallback = next(name for name in hand.names if name not in hand.owners())
    hand.hold = lambda src, dst, message: src == fallback and isinstance(message, m.Fetched)
    return hand, replica, fallback


def assert_check_failed(response: m.Message | None) -> None:
    assert isinstance(response, m.Failed), response
    assert (response.code, response.text) == (m.UNAVAILABLE, FAILED)


def test_read_fails_until_the_hint_for_its_key_is_delivered() -> None:
    hand = ManualRing(5)
    first, _, third = hand.owners()
    hand.kill(third)
    hand.put(first, "v", w=3, ms=300)
    assert sum(hand.hints(name) for name in hand.names if name not in hand.owners()) == 1
    assert hand.read(first) == ["v"]
    assert_check_failed(hand.get(first, flags=m.NO_HINTS))

    hand.start(third)
    hand.settle()
    assert hand.read(first, flags=m.NO_HINTS) == ["v"]


def test_read_waits_for_every_fallback_node() -> None:
    hand, replica, _ = ring_with_a_value()
    assert hand.get(replica, flags=m.NO_HINTS) is None
    hand.release()
    hand.run()
    assert isinstance(hand.answer(), m.GetOk)


def test_read_fails_if_a_fallback_node_does_not_respond_in_time() -> None:
    hand, replica, _ = ring_with_a_value()
    assert_check_failed(hand.get(replica, flags=m.NO_HINTS, timeout_ms=50, ms=60))


def test_read_fails_if_a_fallback_node_rejects_its_epoch() -> None:
    hand, replica, fallback = ring_with_a_value()
    assert hand.get(replica, flags=m.NO_HINTS) is None
    ((_, _, fetched),) = hand.held
    ownership = hand.nodes[fallback].table.ownerships[hand.partition()]
    rejection = m.Refused(fetched.req, hand.partition(), **ownership.fields)
    hand.flying.append((fallback, replica, rejection))
    hand.run()
    assert_check_failed(hand.answer())
