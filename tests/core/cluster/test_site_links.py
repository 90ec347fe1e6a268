"""A put crosses a slow link to another site once, either directly or as a hint (H7)."""

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster.links import BASE_MS_MAX, BASE_RISE_MS, PACE_MS, Links
from tests.support.rings.manual.sites import SiteManualRing

pytestmark = pytest.mark.thorough

REMOTE = ["u1", "u2", "u3"]


def two_sites(**config):
    ring = SiteManualRing(1, partitions=1, exchange_ms=600_000, **config)
    ring.add_site("us")
    ring.run(1_000)
    ring.sent.clear()
    return ring


def queue_link(ring):
    """Delay everything that enters the second site, until `ring.release()`."""
    ring.hold = lambda source, target, message: source == "n1"


def transmissions(ring, target="u1"):
    return [x for _, receiver, x in ring.sent if receiver == target and type(x) is m.Replicate]


def hints(ring):
    return ring.nodes["n1"].hints.counts()


@pytest.mark.invariant("H7")
@pytest.mark.quick
@pytest.mark.parametrize("timeout_ms", [50, 250, 10_000])
def test_a_queued_put_is_sent_once_whatever_the_timeout_of_its_client(timeout_ms):
    ring = two_sites()
    queue_link(ring)
    assert isinstance(ring.put("n1", timeout_ms=timeout_ms, ms=1_000), m.PutOk)
    assert not hints(ring)
    assert ring.lag() >= 990
    assert transmissions(ring)[0].timeout_ms >= ring.config.background_timeout_ms
    ring.release()
    ring.run(500)
    assert len(transmissions(ring)) == 1
    assert sorted(ring.holders("v")) == ["n1", *REMOTE]
    assert not ring.nodes["n1"].operations.pending


def test_a_put_that_a_later_probe_has_overtaken_gets_a_hint():
    ring = two_sites()
    ring.lose = lambda source, target, message: type(message) is m.Replicate
    ring.put("n1", timeout_ms=10_000, ms=500)
    assert hints(ring) == dict.fromkeys(REMOTE, 1)


def test_a_put_for_a_silent_site_gets_a_hint_before_the_site_is_down():
    ring = two_sites(suspicion_ms=5_000)
    ring.isolate(*REMOTE)
    ring.put("n1", timeout_ms=10_000, ms=500)
    assert hints(ring) == dict.fromkeys(REMOTE, 1)


def test_a_queued_put_waits_no_longer_than_the_longest_timeout():
    ring = two_sites(timeout_ms_max=600)
    queue_link(ring)
    ring.put("n1", timeout_ms=50, ms=590)
    assert not hints(ring)
    ring.run(20)
    assert hints(ring) == dict.fromkeys(REMOTE, 1)
    assert not ring.nodes["n1"].operations.pending


def test_new_puts_become_hints_once_an_earlier_one_shows_congestion():
    ring = two_sites()
    queue_link(ring)
    ring.put("n1", "first", "a", ms=700)
    ring.put("n1", "second", "b")
    assert hints(ring) == dict.fromkeys(REMOTE, 1)
    ring.release()
    ring.until(lambda: not hints(ring))
    assert len(transmissions(ring)) == 2
    ring.run(500)
    ring.put("n1", "third", "c", ms=1)
    assert not hints(ring)


@pytest.mark.parametrize(
    "limit", [{"pending_ops_max": 40}, {"pending_bytes_max": 1 << 20}], ids=lambda x: next(iter(x))
)
def test_queued_puts_leave_room_for_new_requests(limit):
    ring = two_sites(**limit)
    queue_link(ring)
    for number in range(80):
        assert isinstance(ring.put("n1", "v" * 26_000, f"k{number}", put_id=f"p{number}"), m.PutOk)


def test_a_draining_node_stores_the_hints_of_its_queued_puts_before_it_stops():
    ring = two_sites()
    node = ring.nodes["n1"]
    queue_link(ring)
    ring.put("n1", ms=200)
    node.cluster.drain(True)
    ring.until(lambda: node.shutdown.is_complete(ring.now), ms=node.shutdown.timeout_ms)
    assert hints(ring) == dict.fromkeys(REMOTE, 1)


def test_the_lag_covers_a_queued_put_whose_coordinator_has_crashed():
    ring = two_sites()
    queue_link(ring)
    ring.put("n1", ms=400)
    ring.kill("n1")
    ring.held.clear()
    ring.release()
    ring.start("n1")
    ring.until(lambda: (lag := ring.lag()) is not None and lag < 400)
    assert sorted(ring.holders("v")) == ["n1", *REMOTE]


def test_a_put_with_sites_fails_at_its_deadline_and_stays_queued():
    ring = two_sites()
    queue_link(ring)
    ring.run(150)
    early = ring.held[:]
    ring.run(150)
    ring.flying += early  # the responses to these probes show the queue
    del ring.held[: len(early)]
    ring.run(3)
    ring.sites = 2
    assert ring.put("n1", timeout_ms=400, ms=405).code == m.TIMED_OUT
    ring.release()
    ring.run(500)
    assert len(transmissions(ring)) == 1
    assert sorted(ring.holders("v")) == ["n1", *REMOTE]


def test_a_put_with_sites_is_sent_again_over_a_link_without_a_queue():
    ring = two_sites()
    ring.sites = 2
    ring.lose = lambda source, target, message: type(message) is m.Replicate
    ring.put("n1", ms=100)
    ring.heal()
    ring.run(60)
    assert isinstance(ring.answer(), m.PutOk)


def test_the_peers_of_a_site_share_a_window_until_a_response_arrives():
    ring = two_sites()
    ring.isolate(*REMOTE)
    ring.run(3_000)
    ring.put("n1", "v" * 50_000, put_id="large")
    ring.heal()
    ring.hold = lambda source, target, message: type(message) not in (m.Ping, m.Pong)
    ring.run(1_000)
    assert sum(type(message) is m.Replicate for _, _, message in ring.held) == 1
    ring.release()
    ring.until(lambda: not hints(ring), ms=100)


def test_the_base_round_trip_falls_at_once_and_rises_slowly():
    links = Links()

    def probe(number, took_ms):
        links.sent("u1", number, number * PACE_MS)
        links.answered("u1", number, number * PACE_MS + took_ms)
        return links.base_ms("u1")

    assert probe(0, 40) == 40
    bases = [probe(number, 900) for number in range(1, 400)]
    assert links.lowest_ms("u1") == 900
    assert bases[29] <= 40 + 30 * BASE_RISE_MS
    assert bases[-1] == BASE_MS_MAX
    assert probe(400, 30) == 30
