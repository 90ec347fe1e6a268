"""One wrong clock expires nothing early, also on a node with fewer than three clock readings."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from random import Random

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster.links import SAMPLES
from dynamo.core.cluster.ringtime import SLACK_MS, RingTime
from dynamo.core.node import Node
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES
from dynamo.integrations.django.cache import DynamoCache
from dynamo.sim import Ring
from tests.support.rings.manual.base import CLUSTER, ManualRing, never
from tests.support.wrong_clocks import (
    HOUR_MS,
    SLOW_OR_FAST,
    TTL_S,
    assert_safe_times,
    stored_values,
)

pytestmark = pytest.mark.thorough

KEYS = [f"key{number}" for number in range(8)]


@contextmanager
def ring_with_wrong_clock(wrong: str, error_ms: int, **layout) -> Iterator[Ring]:
    with Ring(seed=1, partitions=4, suspicion_ms=2_000, **layout) as ring:
        hosts = ring.world.hosts
        correct_ms = hosts[wrong].wall_ms
        for name, host in hosts.items():
            host.wall_ms = correct_ms + error_ms * (name == wrong)
        ring.correct_ms = lambda: ring.world.now_ms + correct_ms
        ring.advance(3)
        yield ring


def restart(ring: Ring, name: str) -> None:
    """Restart a node and its machine, whose monotonic clock then proves nothing."""
    ring.kill(name)
    ring.world.hosts[name].reboot()
    ring.start(name)


def only_two_nodes(ring: Ring) -> tuple[str, str]:
    """Leave two nodes running, which have only each other's clock. Return their names."""
    first, second, *others = ring.nodes
    for name in others:
        ring.kill(name)
    restart(ring, first)
    restart(ring, second)
    ring.advance(3)
    return first, second


@SLOW_OR_FAST
@pytest.mark.parametrize("nodes", [2, 3, 6])
def test_puts_with_two_clocks_keep_their_ttl(nodes, error_ms):
    with ring_with_wrong_clock("n2", error_ms, nodes=nodes) as ring:
        names = only_two_nodes(ring)
        written_ms = ring.correct_ms()
        for name in names:  # with six nodes, it is a fallback node for some keys
            for key in KEYS:
                ring.client(via=name).put(name + key, 1, ttl=TTL_S)
        for name in names:
            assert_safe_times(ring, name, written_ms)


RENEWALS = {
    "default": lambda bucket: bucket.put("k", 2),
    "touch": lambda bucket: bucket.touch("k", TTL_S),
    "modify": lambda bucket: bucket.modify("k", lambda number: number + 1),
}


@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
@pytest.mark.parametrize("renewal", RENEWALS)
def test_renewal_starts_at_the_later_clock(renewal, conflicts):
    with ring_with_wrong_clock("n2", -HOUR_MS, nodes=3) as ring:
        ring.client().bucket("b").set_properties(ttl=TTL_S, conflicts=conflicts)
        ring.advance(2)
        only_two_nodes(ring)
        bucket = ring.client().bucket("b")
        bucket.put("k", 1)
        ring.advance(5)
        written_ms = ring.correct_ms()
        RENEWALS[renewal](bucket)
        assert_safe_times(ring, "n1", written_ms)


@pytest.mark.invariant("L3")
@pytest.mark.quick
def test_cache_increment_and_crdt_update_start_at_the_later_clock():
    with ring_with_wrong_clock("n2", -HOUR_MS, nodes=3) as ring:
        ring.client().bucket("cache").set_properties(ttl=TTL_S)
        ring.advance(2)
        only_two_nodes(ring)
        kv = ring.client()
        cache = DynamoCache(kv, {})
        cache.set("hits", 0, None)
        raw = kv.bucket("cache", codec="raw")
        for entry in raw.scan():  # rewrite it with the default TTL
            raw.put(entry.key, entry.value)
        ring.advance(5)
        written_ms = ring.correct_ms()
        assert cache.incr("hits") == 1
        kv.counter("visits", ttl=TTL_S).increment()
        assert_safe_times(ring, "n1", written_ms)


@SLOW_OR_FAST
@pytest.mark.parametrize(
    "layout", [{"nodes": 4}, {"nodes": 5}, {"sites": {"eu": 2, "us": 2}}], ids=str
)
def test_ttl_is_exact_with_three_or_more_clocks(layout, error_ms):
    wrong = Ring(**layout).nodes[0]
    with ring_with_wrong_clock(wrong, error_ms, **layout) as ring:
        ring.kill(ring.nodes[-1])
        restart(ring, wrong)
        ring.advance(2)
        written_ms = ring.correct_ms()
        for key in KEYS:
            ring.client(via=wrong).put(key, 1, ttl=TTL_S)
        assert_safe_times(ring, wrong, written_ms)
        assert {x[dvv.EXPIRES_MS] - x[dvv.STAMP_MS] for x in stored_values(ring, wrong)} == {
            TTL_S * 1000
        }


@SLOW_OR_FAST
def test_isolated_node_remembers_the_error_of_its_clock(error_ms):
    with ring_with_wrong_clock("n1", error_ms, nodes=3) as ring:
        written_ms, kv = ring.correct_ms(), ring.client(via="n1")
        kv.set("cart", ttl=TTL_S).add("tea")
        ring.advance(2)
        ring.partition({"n1"}, {"n2", "n3"})
        restart(ring, "n1")
        kv.put("session", 1, ttl=TTL_S, w=1)
        ring.client(via="n1", w=1).set("cart", ttl=TTL_S).add("milk")
        assert_safe_times(ring, "n1", written_ms)
        ring.heal()
        ring.wait_converged()
        assert (kv.get("session"), kv.set("cart").value) == (1, {"tea", "milk"})


def test_isolated_node_detects_a_clock_that_went_back_while_it_was_stopped():
    with ring_with_wrong_clock("n1", 0, nodes=3) as ring:
        ring.partition({"n1"}, {"n2", "n3"})
        ring.advance(5)
        stopped_ms = ring.correct_ms()
        ring.stop("n1")
        ring.world.hosts["n1"].wall_ms -= HOUR_MS
        ring.start("n1")
        ring.client(via="n1").put("session", 1, ttl=TTL_S, w=1)
        assert_safe_times(ring, "n1", stopped_ms - 1_000)


@SLOW_OR_FAST
def test_first_put_after_a_restart_waits_for_a_clock_reading(error_ms):
    manual_ring = ManualRing()
    manual_ring.epoch_ms = 1_800_000_000_000
    manual_ring.run(200)
    name = manual_ring.owners()[0]
    manual_ring.kill(name)
    manual_ring.run(2_000)
    manual_ring.ahead_ms[name] = error_ms
    manual_ring.start(name)
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Ping)
    manual_ring.run(150)
    manual_ring.lose = never
    begun_ms = manual_ring.epoch_ms + manual_ring.now
    assert isinstance(manual_ring.put(name, "v", ttl_ms=60_000), m.PutOk)
    (value,) = dvv.values_of(dvv.decode(manual_ring.record(name)[CHECKSUM_BYTES:]))
    assert value[dvv.STAMP_MS] == pytest.approx(begun_ms, abs=SLACK_MS)
    assert value[dvv.EXPIRES_MS] == pytest.approx(begun_ms + 60_000, abs=SLACK_MS)


def test_ttl_is_not_shortened_after_a_suspension():
    """The monotonic clock stops in a suspension, so the readings of all peers fall behind."""
    clocks, start_ms = RingTime(), 1_800_000_000_000
    for peer in ("n2", "n3", "n4", "n5"):
        clocks.record(peer, start_ms, 0, own_ms=start_ms)
    resumed_ms = start_ms + HOUR_MS
    assert (clocks.at(0, resumed_ms), clocks.latest(0, resumed_ms)) == (start_ms, resumed_ms)
    jumped = deepcopy(clocks)
    clocks.record("n2", resumed_ms, 0, own_ms=resumed_ms)
    assert (clocks.at(0, resumed_ms), clocks.latest(0, resumed_ms)) == (resumed_ms, resumed_ms)
    jumped.record("n2", start_ms, 0, own_ms=resumed_ms)  # it was the wall clock that jumped
    assert (jumped.at(0, resumed_ms), jumped.latest(0, resumed_ms)) == (start_ms, start_ms)


def test_response_from_before_a_suspension_does_not_shorten_a_ttl():
    with ring_with_wrong_clock("n1", 0, nodes=5) as ring:
        host = ring.world.hosts["n1"]
        node, now_ms, before_ms = host.node, host.clock(ring.world.now_ms), ring.correct_ms()
        node.step(now_ms, [], before_ms)
        node.detector._probe("n2", node.detector._peers["n2"], now_ms)
        queued = m.Pong(node.detector._seq, before_ms)
        node.step(now_ms, [("n2", queued, now_ms)], before_ms + HOUR_MS)
        node.step(now_ms, [], before_ms + HOUR_MS)
        assert abs(node.turn.latest_ms - (before_ms + HOUR_MS)) <= SLACK_MS


def test_values_expire_on_time_in_a_simulated_ring_of_two_nodes():
    for seed in range(3):
        with Ring(nodes=2, seed=seed, partitions=4) as ring:
            kv = ring.client()
            kv.put("k", 1, ttl=1)
            ring.advance(1.2)
            assert kv.get("k") is None


def test_delayed_response_to_an_earlier_boot_is_not_a_clock_reading():
    with ring_with_wrong_clock("n2", -HOUR_MS, nodes=3) as ring:
        hosts = ring.world.hosts
        delayed = m.Pong(hosts["n1"].node.detector._seq, ring.correct_ms())
        ring.kill("n3")
        ring.advance(60)
        restart(ring, "n1")
        ring.advance(1)
        node, now_ms = hosts["n1"].node, hosts["n1"].clock(ring.world.now_ms)
        node.detector.on_pong("n3", delayed, node.detector._peers["n3"].sent_ms)
        assert node.detector.clocks.latest(now_ms, ring.correct_ms()) == ring.correct_ms()


@SLOW_OR_FAST
@pytest.mark.parametrize("restarted", ["n1", "n2"])
def test_ttl_is_exact_after_a_restart_if_the_only_peer_knows_three_clocks(restarted, error_ms):
    with ring_with_wrong_clock("n2", error_ms, nodes=3) as ring:
        ring.kill("n3")
        restart(ring, restarted)
        kv = ring.client(via=restarted)
        kv.put("k", 1, ttl=2)
        ring.advance(1.7)
        assert kv.get("k") == 1
        ring.advance(0.6)
        assert kv.get("k") is None


@SLOW_OR_FAST
def test_ttl_is_exact_on_a_lone_node_if_only_its_process_has_restarted(error_ms):
    with ring_with_wrong_clock("n1", error_ms, nodes=3) as ring:
        for name in ring.nodes:
            ring.kill(name)
        ring.start("n1")
        written_ms = ring.correct_ms()
        ring.client(via="n1").put("k", 1, ttl=TTL_S, w=1)
        (value,) = stored_values(ring, "n1")
        assert value[dvv.EXPIRES_MS] - written_ms == pytest.approx(TTL_S * 1000, abs=1_000)


@SLOW_OR_FAST
@pytest.mark.parametrize("is_still_a_peer", [False, True])
def test_the_only_reading_still_counts_after_its_node_was_removed(error_ms, is_still_a_peer):
    with ring_with_wrong_clock("n1", error_ms, nodes=3) as ring:
        first, second = only_two_nodes(ring)
        node = ring.world.hosts[first].node
        ring.kill(second)
        if is_still_a_peer:
            node.detector.outsiders = frozenset([second])
        else:
            node.detector.set_peers(["n3"], node.turn.now_ms, absent=1)
        ring.advance(5)
        assert second not in node.detector.clocks
        written_ms = ring.correct_ms()
        ring.client(via=first).put("key", 1, ttl=TTL_S, w=1)
        assert_safe_times(ring, first, written_ms)


def test_a_node_that_does_not_know_the_members_yet_keeps_its_last_reading():
    manual_ring = ManualRing(2, n=2)
    manual_ring.epoch_ms, manual_ring.ahead_ms["n2"] = 1_600_000_000_000, -HOUR_MS
    manual_ring.kill("n2")
    manual_ring.wipe("n2")
    node = manual_ring.nodes["n2"] = Node(
        manual_ring.config,
        manual_ring.member("n2"),
        [],
        CLUSTER,
        manual_ring.stores["n2"],
        Random(1),
    )
    node.cluster.merge("n/n1", manual_ring.nodes["n1"].cluster.item("n/n1"))
    manual_ring.lose = lambda source, target, x: type(x) not in (m.Ping, m.Pong)
    manual_ring.run(200)
    assert "n1" in node.detector.clocks
    manual_ring.kill("n1")
    manual_ring.run(1_000)
    assert "n1" not in node.detector.clocks
    assert node.turn.latest_ms == pytest.approx(manual_ring.epoch_ms + manual_ring.now, abs=100)


NOW_MS = 1_600_000_000_000


def clocks_of_two_peers() -> RingTime:
    clocks = RingTime()
    for peer in ("n2", "n3"):
        clocks.record(peer, NOW_MS, 0, NOW_MS)
    return clocks


@pytest.mark.parametrize("error_ms", [0, -HOUR_MS, HOUR_MS])
def test_a_new_peer_does_not_hide_a_suspension(error_ms):
    clocks, resumed_ms = clocks_of_two_peers(), NOW_MS + 3_000
    clocks.record("n4", resumed_ms + error_ms, 0, resumed_ms)
    assert clocks.latest(0, resumed_ms) == resumed_ms
    clocks.record("n2", resumed_ms, 0, resumed_ms)
    assert clocks.at(0, resumed_ms) == clocks.latest(0, resumed_ms) == resumed_ms


def test_a_new_peer_shows_that_only_the_local_clock_has_jumped():
    clocks = clocks_of_two_peers()
    clocks.record("n4", NOW_MS, 0, NOW_MS + HOUR_MS)
    assert clocks.latest(0, NOW_MS + HOUR_MS) == NOW_MS


@pytest.mark.parametrize("steps", ["restart suspend", "suspend restart", "restart suspend restart"])
def test_ttl_is_not_shortened_after_a_restart_and_a_suspension_without_peers(steps):
    with ring_with_wrong_clock("n1", 0, nodes=3) as ring:
        ring.client(via="n1").put("first", 1)
        ring.kill("n2")
        ring.kill("n3")
        for step in steps.split():
            if step == "restart":
                ring.kill("n1")
                ring.start("n1")
            else:
                ring.world.pause("n1", freeze=True)
                ring.advance(2 * TTL_S)
                ring.world.resume("n1")
            ring.advance(3)
        written_ms = ring.correct_ms()
        ring.client(via="n1").put("key", 1, ttl=TTL_S, w=1)
        expiries = [x[dvv.EXPIRES_MS] for x in stored_values(ring, "n1") if x[dvv.EXPIRES_MS]]
        assert min(expiries) >= written_ms + 1_000 * TTL_S - SLACK_MS


def test_responses_that_wait_in_a_queue_do_not_shift_ring_time():
    """The age of a frame already includes that wait, so it must not count as distance too."""
    manual_ring = ManualRing(probe_ms=500, probe_timeout_ms=400, suspicion_ms=8_000)
    manual_ring.epoch_ms, node = NOW_MS, manual_ring.nodes["n1"]
    manual_ring.hold = lambda src, dst, message: dst == "n1" and type(message) is m.Pong
    queued = {}
    for _ in range(500 * (SAMPLES + 2)):
        manual_ring.step_nodes(skip_idle=True)
        now_ms = manual_ring.now
        queued[now_ms] = [(src, message, now_ms) for src, _, message in manual_ring.held]
        manual_ring.held.clear()
        if inbox := queued.pop(now_ms - 300, None):
            node.step(now_ms, inbox, NOW_MS + now_ms)
    manual_ring.run(1)
    assert min(node.detector.links.distant.values()) >= 300
    assert node.turn.wall_ms == NOW_MS + manual_ring.now


def test_a_ring_that_shrinks_to_two_nodes_drops_the_median_from_before_a_restart():
    clocks, slow_ms = RingTime(), NOW_MS - HOUR_MS
    clocks.restore(NOW_MS, 0, slow_ms)
    clocks.set_peers(["n2"])
    assert clocks.latest(0, slow_ms) == NOW_MS
    clocks.record("n2", NOW_MS, 0, slow_ms)
    assert (clocks.at(0, slow_ms), clocks.latest(0, slow_ms)) == (slow_ms, NOW_MS)
    assert not clocks.median(0, slow_ms)
