"""A peer's window limits the background bytes in flight to it (H6)."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster.flow_control import HINTS, WINDOW_BYTES_FIRST
from tests.support.rings.manual.base import ManualRing

VALUE_BYTES = 10_000


@pytest.mark.invariant("H6")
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


def ring_that_holds_hint_responses():
    """Return the ring, a node with a hint, and its target, which has just started."""
    manual_ring = ManualRing(partitions=1)
    a, _, c = manual_ring.owners()
    manual_ring.kill(c)
    manual_ring.run(400)
    manual_ring.put(a)
    manual_ring.hold = lambda src, dst, message: type(message) is m.ReplicateOk
    manual_ring.start(c)
    return manual_ring, a, c


def test_a_pause_of_the_sender_does_not_count_as_a_round_trip():
    manual_ring, a, c = ring_that_holds_hint_responses()
    manual_ring.run(100)
    assert manual_ring.held
    sender = manual_ring.nodes[a].components.sender
    usual_ms = sender.timeout_ms(c)
    paused = manual_ring.nodes.pop(a)
    manual_ring.run(5_000)
    manual_ring.nodes[a] = paused
    manual_ring.release()
    manual_ring.run(1)
    assert sender.timeout_ms(c) == usual_ms  # a backlog defers anti-entropy for this long
    assert sender.windows[c].latest_ms < 100


def test_a_late_response_counts_as_a_round_trip():
    manual_ring, a, c = ring_that_holds_hint_responses()
    manual_ring.run(2_000)
    manual_ring.release()
    manual_ring.run(1)
    assert manual_ring.nodes[a].components.sender.timeout_ms(c) > 3_000


@pytest.mark.parametrize("is_paused", [False, True])
def test_a_probe_is_not_timed_across_a_pause_of_its_sender(is_paused):
    manual_ring = ManualRing(partitions=1)
    a, _, c = manual_ring.owners()
    manual_ring.run(1_000)
    manual_ring.hold = lambda src, dst, message: (src, dst, type(message)) == (c, a, m.Pong)
    while not manual_ring.held:
        manual_ring.run(1)
    manual_ring.lose = lambda src, dst, message: (src, dst, type(message)) == (a, c, m.Ping)
    if is_paused:
        manual_ring.now += 400
    else:
        manual_ring.run(400)
    manual_ring.release()
    manual_ring.run(1)
    round_trip_ms = manual_ring.nodes[a].detector.last_response(c).round_trip_ms
    assert (round_trip_ms >= 400) != is_paused
