"""A peer's window limits the background bytes in flight to it (H6)."""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.cluster.flow_control import HINTS, WINDOW_BYTES_FIRST
from tests.support.rings.manual.base import ManualRing

VALUE_BYTES = 10_000


def test_unacknowledged_hints_exceed_the_window_by_at_most_one():
    manual_ring = ManualRing(partitions=1)
    a, _, c = manual_ring.owners()
    manual_ring.kill(c)
    manual_ring.run(400)
    for i in range(12):
        manual_ring.put(a, "v" * VALUE_BYTES, key=f"k{i}", put_id=f"k{i}", ms=4)
    manual_ring.hold = lambda src, dst, message: src == c and type(message) not in (m.Ping, m.Pong)
    manual_ring.start(c)
    manual_ring.run(300)
    window = manual_ring.nodes[a].components.sender.windows[c]
    assert window.counts[HINTS] == WINDOW_BYTES_FIRST // VALUE_BYTES + 1
    manual_ring.settle()
    assert manual_ring.hints(a) == 0
