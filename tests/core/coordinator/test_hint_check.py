"""A read with NO_HINTS fails unless every fallback node confirms that it has no hint for the key.

Web sessions use such a read to prove that no logout is still waiting in a hint.
"""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.coordinator.hint_check import FAILED
from tests.support.rings.manual.base import ManualRing


def ring_with_a_value() -> tuple[ManualRing, str, str]:
    """Return a ring, a replica of the key, and a fallback node whose responses are held."""
    manual_ring = ManualRing(5)
    replica = manual_ring.owners()[0]
    manual_ring.put(replica, "v")
    fallback = next(name for name in manual_ring.names if name not in manual_ring.owners())
    manual_ring.hold = lambda src, dst, message: src == fallback and isinstance(message, m.Fetched)
    return manual_ring, replica, fallback


def assert_check_failed(response: m.Message | None) -> None:
    assert isinstance(response, m.Failed), response
    assert (response.code, response.text) == (m.UNAVAILABLE, FAILED)


def test_read_fails_until_the_hint_for_its_key_is_delivered() -> None:
    manual_ring = ManualRing(5)
    first, _, third = manual_ring.owners()
    manual_ring.kill(third)
    manual_ring.put(first, "v", w=3, ms=300)
    assert (
        sum(
            manual_ring.hints(name)
            for name in manual_ring.names
            if name not in manual_ring.owners()
        )
        == 1
    )
    assert manual_ring.read(first) == ["v"]
    assert_check_failed(manual_ring.get(first, flags=m.NO_HINTS))

    manual_ring.start(third)
    manual_ring.settle()
    assert manual_ring.read(first, flags=m.NO_HINTS) == ["v"]


def test_read_waits_for_every_fallback_node() -> None:
    manual_ring, replica, _ = ring_with_a_value()
    assert manual_ring.get(replica, flags=m.NO_HINTS) is None
    manual_ring.release()
    manual_ring.run()
    assert isinstance(manual_ring.answer(), m.GetOk)


def test_read_fails_if_a_fallback_node_does_not_respond_in_time() -> None:
    manual_ring, replica, _ = ring_with_a_value()
    assert_check_failed(manual_ring.get(replica, flags=m.NO_HINTS, timeout_ms=50, ms=60))


def test_read_fails_if_a_fallback_node_rejects_its_epoch() -> None:
    manual_ring, replica, fallback = ring_with_a_value()
    assert manual_ring.get(replica, flags=m.NO_HINTS) is None
    ((_, _, fetched),) = manual_ring.held
    ownership = manual_ring.nodes[fallback].table.ownerships[manual_ring.partition()]
    rejection = m.Refused(fetched.req, manual_ring.partition(), **ownership.fields)
    manual_ring.flying.append((fallback, replica, rejection))
    manual_ring.run()
    assert_check_failed(manual_ring.answer())
