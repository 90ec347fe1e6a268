"""The replica timeout, probes and hedged reads allow for nodes with long steps."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster.speed import LONG_STEPS_KEPT_MS, LONG_STEPS_MIN
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough


def ring_with_long_steps(who: int, count: int = LONG_STEPS_MIN) -> tuple[ManualRing, str, str]:
    """Return a ring in which a replica had steps of 90 ms, its coordinator and the last replica."""
    hand = ManualRing(4, suspicion_ms=8_000)
    first, _, last = owners = hand.owners()
    for _ in range(count):
        hand.nodes[owners[who]].step_times.record_long_step(90, hand.now)
    hand.run(110)
    hand.hold = lambda src, dst, message: src == last and type(message) is m.ReplicateOk
    return hand, first, last


def hints_sent(hand: ManualRing) -> int:
    return sum(type(x) is m.Replicate and bool(x.home) for _, _, x in hand.sent)


@pytest.mark.parametrize("who", [0, 2], ids=["coordinator", "replica"])
def test_a_busy_node_delays_the_hint_by_three_steps(who):
    hand, first, _ = ring_with_long_steps(who)
    assert type(hand.put(first, ms=410)) is m.PutOk
    assert not hints_sent(hand)
    hand.run(20)
    assert hints_sent(hand) == 1


def test_a_few_long_steps_do_not_delay_the_hint():
    hand, first, _ = ring_with_long_steps(2, LONG_STEPS_MIN - 1)
    hand.put(first, ms=160)
    assert hints_sent(hand) == 1


def test_a_busy_node_leaves_time_for_the_fallback_node():
    hand, first, _ = ring_with_long_steps(2)
    assert type(hand.put(first, w=3, timeout_ms=300, ms=220)) is m.PutOk


def test_a_busy_node_that_has_fallen_silent_gets_the_usual_timeout():
    hand, first, last = ring_with_long_steps(2)
    hand.isolate(last)
    hand.run(300)
    hand.put(first, ms=160)
    assert hints_sent(hand) == 1


def test_the_allowance_ends_after_the_steps_have_become_short():
    hand, first, last = ring_with_long_steps(2)
    hand.run(2 * LONG_STEPS_KEPT_MS)
    assert not hand.nodes[first].components.busy_nodes.allowance_ms(last)


def make_busy(hand: ManualRing, names: list[str]) -> None:
    for name in names * LONG_STEPS_MIN:
        hand.nodes[name].step_times.record_long_step(90, hand.now)
    hand.run(110)


@pytest.mark.parametrize(("busy", "delays"), [(1, []), (2, []), (3, [180])])
def test_clients_are_asked_to_hedge_later_only_while_most_nodes_are_busy(busy, delays):
    hand = ManualRing(4)
    make_busy(hand, hand.names[:busy])
    hand.flying.append(("client", "n1", m.Ring(req=1, timeout_ms=1_000, known_version=0)))
    hand.run()
    assert hand.replies[-1].limits[3:] == delays


@pytest.mark.parametrize(
    ("is_busy", "is_peer_late", "is_frequent"),
    [(False, False, True), (True, False, False), (True, True, True)],
)
def test_a_busy_node_probes_rarely_unless_a_peer_is_late(is_busy, is_peer_late, is_frequent):
    hand = ManualRing(4, suspicion_ms=8_000, probe_ms=5_000)
    make_busy(hand, ["n1"] if is_busy else [])
    hand.lose = lambda src, dst, message: is_peer_late and src == "n2" and type(message) is m.Pong
    hand.nodes["n1"].outliers.suspect("n2")
    hand.run(2_000)
    assert (hand.nodes["n1"].stats["probe_rounds"] > 3) == is_frequent
