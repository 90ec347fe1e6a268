"""The replica timeout, probes and hedged reads allow for nodes with long steps."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster.speed import LONG_STEPS_KEPT_MS, LONG_STEPS_MIN
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough


def ring_with_long_steps(who: int, count: int = LONG_STEPS_MIN) -> tuple[ManualRing, str, str]:
    """Return a ring in which a replica had steps of 90 ms, its coordinator and the last replica."""
    manual_ring = ManualRing(4, suspicion_ms=8_000)
    first, _, last = owners = manual_ring.owners()
    for _ in range(count):
        manual_ring.nodes[owners[who]].step_times.record_long_step(90, manual_ring.now)
    manual_ring.run(110)
    manual_ring.hold = lambda src, dst, message: src == last and type(message) is m.ReplicateOk
    return manual_ring, first, last


def hints_sent(manual_ring: ManualRing) -> int:
    return sum(type(x) is m.Replicate and bool(x.home) for _, _, x in manual_ring.sent)


@pytest.mark.parametrize("who", [0, 2], ids=["coordinator", "replica"])
def test_a_busy_node_delays_the_hint_by_three_steps(who):
    manual_ring, first, _ = ring_with_long_steps(who)
    assert type(manual_ring.put(first, ms=410)) is m.PutOk
    assert not hints_sent(manual_ring)
    manual_ring.run(20)
    assert hints_sent(manual_ring) == 1


def test_a_few_long_steps_do_not_delay_the_hint():
    manual_ring, first, _ = ring_with_long_steps(2, LONG_STEPS_MIN - 1)
    manual_ring.put(first, ms=160)
    assert hints_sent(manual_ring) == 1


def test_a_busy_node_leaves_time_for_the_fallback_node():
    manual_ring, first, _ = ring_with_long_steps(2)
    assert type(manual_ring.put(first, w=3, timeout_ms=300, ms=220)) is m.PutOk


def test_a_busy_node_that_has_fallen_silent_gets_the_usual_timeout():
    manual_ring, first, last = ring_with_long_steps(2)
    manual_ring.isolate(last)
    manual_ring.run(300)
    manual_ring.put(first, ms=160)
    assert hints_sent(manual_ring) == 1


def test_the_allowance_ends_after_the_steps_have_become_short():
    manual_ring, first, last = ring_with_long_steps(2)
    manual_ring.run(2 * LONG_STEPS_KEPT_MS)
    assert not manual_ring.nodes[first].components.busy_nodes.allowance_ms(last)


def make_busy(manual_ring: ManualRing, names: list[str]) -> None:
    for name in names * LONG_STEPS_MIN:
        manual_ring.nodes[name].step_times.record_long_step(90, manual_ring.now)
    manual_ring.run(110)


@pytest.mark.parametrize(("busy", "delays"), [(1, []), (2, []), (3, [180])])
def test_clients_are_asked_to_hedge_later_only_while_most_nodes_are_busy(busy, delays):
    manual_ring = ManualRing(4)
    make_busy(manual_ring, manual_ring.names[:busy])
    manual_ring.flying.append(("client", "n1", m.Ring(req=1, timeout_ms=1_000, known_version=0)))
    manual_ring.run()
    assert manual_ring.replies[-1].limits[3:] == delays


@pytest.mark.parametrize(
    ("is_busy", "is_peer_late", "is_frequent"),
    [(False, False, True), (True, False, False), (True, True, True)],
)
def test_a_busy_node_probes_rarely_unless_a_peer_is_late(is_busy, is_peer_late, is_frequent):
    manual_ring = ManualRing(4, suspicion_ms=8_000, probe_ms=5_000)
    make_busy(manual_ring, ["n1"] if is_busy else [])
    manual_ring.lose = lambda src, dst, message: (
        is_peer_late and src == "n2" and type(message) is m.Pong
    )
    manual_ring.nodes["n1"].outliers.suspect("n2")
    manual_ring.run(2_000)
    assert (manual_ring.nodes["n1"].stats["probe_rounds"] > 3) == is_frequent
