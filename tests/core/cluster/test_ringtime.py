"""Ring time: expiry and last write wins use the median of all nodes' clocks."""

from __future__ import annotations

import random
from collections import deque

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster.ringtime import SLACK_MS, RingTime
from dynamo.sim import Ring
from tests.support.fakes.failure_detector import CONFIG, fast_detector
from tests.support.rings.manual.base import ManualRing

NOW_MS = 1_800_000_000_000
HOUR_MS = 3_600_000


def ring(*ahead_ms: int, mono_ms: int = 5_000) -> list[tuple[int, int | None]]:
    """Return (offset of ring time, estimated skew of the local clock) for each node."""
    ring_times = []
    for me, own_ms in enumerate(ahead_ms):
        clocks = RingTime()
        for other, its_ms in enumerate(ahead_ms):
            if other != me:
                clocks.record(f"n{other}", NOW_MS + its_ms, mono_ms)
        wall_ms = NOW_MS + own_ms + 700
        now_ms = mono_ms + 700
        ring_times.append(
            (clocks.at(now_ms, wall_ms) - NOW_MS - 700, clocks.ahead_ms(now_ms, wall_ms))
        )
    return ring_times


@pytest.mark.parametrize("off_ms", [HOUR_MS, -HOUR_MS, 365 * 24 * HOUR_MS])
def test_skewed_clock_is_corrected_without_affecting_the_others(off_ms):
    assert ring(0, 0, off_ms) == [(0, 0), (0, 0), (0, off_ms)]
    assert ring(0, off_ms, 0, 2 * off_ms, 0)[1] == (0, off_ms)


def test_clocks_within_tolerance_are_not_corrected():
    assert [at for at, _ in ring(0, 20, -30)] == [0, 20, -30]
    assert [at for at, _ in ring(0, SLACK_MS + 1, 0)] == [0, 0, 0]


def test_even_split_follows_the_earlier_clock():
    assert ring(0, HOUR_MS) == [(0, 0), (0, HOUR_MS)]
    assert ring(0, HOUR_MS, 0, HOUR_MS) == [(0, 0), (0, HOUR_MS)] * 2


def test_unset_clock_is_ignored():
    never = -NOW_MS + 60_000
    assert ring(0, never) == [(0, None), (0, never)]
    assert ring(0, never, HOUR_MS)[1] == (HOUR_MS, never - HOUR_MS)


@pytest.mark.invariant("L3")
def test_all_nodes_agree_on_ring_time_despite_skew():
    rng = random.Random(7)
    for _ in range(500):
        count = rng.randrange(1, 8)
        off = [rng.choice((0, rng.randrange(-HOUR_MS, HOUR_MS))) for _ in range(count)]
        middle = sorted(off)[(count - 1) // 2]
        for at_ms, ahead_ms in ring(*off):
            assert abs(at_ms - middle) <= SLACK_MS
            assert count == 1 or ahead_ms is not None


def test_local_clock_jump_does_not_move_ring_time_while_peers_are_known():
    clocks = RingTime()
    assert clocks.at(10, NOW_MS + HOUR_MS) == NOW_MS + HOUR_MS, "without peers, use the local clock"
    assert clocks.ahead_ms(10, NOW_MS) is None
    for peer in ("n2", "n3"):
        clocks.record(peer, NOW_MS, 10)
    for jump_ms in (0, HOUR_MS, -HOUR_MS, 0):
        assert clocks.at(1_010, NOW_MS + 1_000 + jump_ms) == NOW_MS + 1_000
    clocks.set_peers({"n3"})
    assert clocks.at(2_010, NOW_MS + 2_000 + HOUR_MS) == NOW_MS + 2_000
    clocks.set_peers(set())
    assert clocks.at(2_010, NOW_MS + 2_000 + HOUR_MS) == NOW_MS + 2_000 + HOUR_MS


def test_timely_probe_responses_are_preferred_as_clock_samples():
    node = fast_detector("n1", ["n2", "n3"])
    node.ring_time(0, NOW_MS)
    node.run(0)
    node.heard("n2", 5)
    assert node.ring_time(5, NOW_MS) == NOW_MS
    node.on_pong("n2", m.Pong(1, 0), 5)
    node.on_pong("n2", m.Pong(1, NOW_MS - HOUR_MS), CONFIG.suspicion_ms + 1)
    node.on_pong("n2", m.Pong(1, NOW_MS - HOUR_MS), -30_000)
    assert node.clocks.ahead_ms(5, NOW_MS) is None, "ignore old-format, late and misdated responses"
    late_ms = CONFIG.probe_timeout_ms + 1
    node.on_pong("n2", m.Pong(1, NOW_MS - HOUR_MS), late_ms)
    assert node.ring_time(late_ms, NOW_MS + 1) == NOW_MS - HOUR_MS, (
        "a slow sample is better than none"
    )
    node.on_pong("n2", m.Pong(1, NOW_MS - HOUR_MS), 5)
    assert node.ring_time(6, NOW_MS + 1) == NOW_MS + 1 - HOUR_MS
    node.on_pong("n2", m.Pong(1, NOW_MS), late_ms)
    assert node.ring_time(6, NOW_MS + 1) == NOW_MS + 1 - HOUR_MS


def test_delayed_response_to_an_earlier_probe_is_not_a_clock_sample():
    node = fast_detector("n1", ["n2"])
    now_ms = 0
    while now_ms <= CONFIG.suspicion_ms + CONFIG.probe_ms:
        node.run(now_ms)
        now_ms += CONFIG.probe_ms
    node.run(now_ms)
    node.on_pong("n2", m.Pong(1, NOW_MS), now_ms + 1)  # its frame has no known age
    assert "n2" not in node.clocks


def test_response_that_arrives_out_of_order_does_not_replace_a_newer_clock_sample():
    node = fast_detector("n1", ["n2"])
    node.ring_time(0, NOW_MS)
    node.run(0)
    now_ms = CONFIG.probe_ms
    node.ring_time(now_ms, NOW_MS + now_ms)
    node.run(now_ms)
    node.on_pong("n2", m.Pong(2, NOW_MS + now_ms), now_ms)
    node.on_pong("n2", m.Pong(1, NOW_MS - HOUR_MS), 0)  # before its clock was corrected
    assert node.clocks.ahead_ms(now_ms, NOW_MS + now_ms) == 0


def test_node_an_hour_ahead_neither_expires_values_early_nor_wins_writes():
    with Ring(nodes=3, seed=1) as ring:
        for name, ahead_ms in (("n1", 0), ("n2", HOUR_MS), ("n3", 0)):
            ring.world.hosts[name].wall_ms = ring.world.hosts["n1"].wall_ms + ahead_ms
        ring.advance(1)
        clients = {name: ring.client(via=name) for name in ("n1", "n2", "n3")}
        for name, client in clients.items():
            client.put(name, b"v", ttl=60)
        ring.advance(50)
        for client in clients.values():
            assert [client.get(name, None, r=1) for name in clients] == [b"v"] * 3
        ring.advance(15)
        for client in clients.values():
            assert [client.get(name, None, r=1) for name in clients] == [None] * 3
        buckets = {name: client.bucket("b") for name, client in clients.items()}
        buckets["n1"].set_properties(conflicts="newest")
        ring.partition({"n2"}, {"n1", "n3"})
        buckets["n2"].put("k", b"earlier", w=1)
        ring.advance(1)
        buckets["n1"].put("k", b"later", w=1)
        ring.heal()
        ring.wait_converged()
        assert {bucket.get("k") for bucket in buckets.values()} == {b"later"}


def test_distance_does_not_make_a_peers_clock_look_late():
    manual_ring = ManualRing(2, probe_ms=600, probe_timeout_ms=400, suspicion_ms=5_000)
    in_transit = deque([[]] * 150)
    for now_ms in range(manual_ring.now, 8_000):
        arrived, sent = in_transit.popleft(), []
        for name, node in manual_ring.nodes.items():
            inbox = [(source, message, now_ms) for source, to, message in arrived if to == name]
            sent += [(name, *out) for out in node.step(now_ms, inbox, NOW_MS + now_ms)]
        in_transit.append(sent)
    assert [node.turn.wall_ms for node in manual_ring.nodes.values()] == [NOW_MS + now_ms] * 2
