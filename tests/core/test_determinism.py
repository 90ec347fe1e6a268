"""The same state, messages and times produce the same output (N2)."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from tests.support.rings.manual.base import ManualRing


def eventful_ring() -> ManualRing:
    """Return a ring after puts, gets, hinted handoff and the refill of a wiped node."""
    manual_ring = ManualRing(nodes=4)
    a, b, c = manual_ring.owners()
    manual_ring.kill(c)
    manual_ring.run(400)
    for i in range(10):
        assert isinstance(manual_ring.put(a, f"v{i}", key=f"k{i}", put_id=f"k{i}"), m.PutOk)
        assert manual_ring.read(b, f"k{i}") == [f"v{i}"]
    manual_ring.wipe(c)
    manual_ring.start(c)
    manual_ring.settle()
    return manual_ring


@pytest.mark.invariant("N2")
def test_two_rings_with_the_same_history_send_and_store_the_same():
    one, other = eventful_ring(), eventful_ring()
    assert one.sent == other.sent
    assert one.replies == other.replies
    for name in one.names:
        assert one.stores[name].snapshot() == other.stores[name].snapshot()
