"""Timeouts allow for the round trip to a distant node, so that a healthy ring repeats nothing."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from dynamo import Client
from dynamo.core.base.frames import DelayEstimator
from dynamo.core.cluster.links import PACE_MS, SAMPLES, Links
from dynamo.core.coordinator.ranges import Ranges
from dynamo.testing import Ring

pytestmark = pytest.mark.thorough

ROUND_TRIPS_MS = [160, 300]
KEYS = [f"k{number}" for number in range(8)]


@contextmanager
def distant(round_trip_ms: int, nodes: int = 5) -> Iterator[tuple[Ring, Client]]:
    """A ring with the default timeouts and this round trip between nodes, and a client of n1."""
    with Ring(
        nodes, partitions=8, probe_ms=1_000, probe_timeout_ms=300, exchange_ms=60_000
    ) as ring:
        kv = ring.client(via="n1", timeout=1, tries=1)
        (client,) = ring.world.clients
        ring.world.network.slow(client, -round_trip_ms // 4)  # it stays close to every node
        for name in ring.nodes:
            ring.world.network.slow(name, round_trip_ms // 4)
        ring.advance(2 * DelayEstimator.WINDOW_MS / 1000 + 2)  # until old delays are forgotten
        yield ring, kv


def stats(ring: Ring) -> Counter[str]:
    return sum((host.node.stats for host in ring.world.hosts.values() if host.node), Counter())


@pytest.mark.parametrize("round_trip_ms", ROUND_TRIPS_MS)
def test_a_healthy_ring_creates_no_hints_and_repeats_no_requests(round_trip_ms):
    with distant(round_trip_ms) as (ring, kv):
        before = stats(ring)
        for key in KEYS:
            kv.put(key, 1, w="all")
            assert kv.get(key, r="all") == 1
        counts = stats(ring) - before
        repeats = ("hints_created", "forwarded_again", "asked_beyond", "probes_for_others")
        assert [name for name in repeats if counts[name]] == []


def test_a_client_connects_to_a_single_distant_seed():
    with Ring(3) as ring:
        ring.world.network.slow("n1", 150)
        assert ring.client(via="n1", timeout=5).get("k", "none") == "none"


def test_a_distant_client_does_not_retry_a_put_that_is_on_time():
    with distant(220) as (ring, _):
        kv = ring.client()
        ring.world.network.slow(list(ring.world.clients)[-1], 55)
        for _ in range(30):  # until it has asked every node for the ring
            kv.get("k")
        before = kv.metrics()["retries"]
        for key in KEYS:
            kv[key] = 1
        assert kv.metrics()["retries"] == before


def test_a_retried_put_waits_for_distant_replicas_to_look_up_its_id():
    with distant(200, nodes=3) as (ring, _):
        ring.client(timeout=0.9, tries=9, via="n1").put("k", 1)
        ring.advance(1)
        assert stats(ring)["ids_found"] > 0
        assert stats(ring)["questions_unanswered"] == 0


def test_a_range_asks_each_distant_replica_once(monkeypatch):
    asked, ask = [], Ranges._ask
    monkeypatch.setattr(
        Ranges, "_ask", lambda self, op, name: (asked.append(name), ask(self, op, name))
    )
    with distant(300, nodes=3) as (_, kv):
        assert list(kv.group("g").range()) == []
    assert sorted(asked) == ["n1", "n2", "n3"]


def test_a_distant_peer_is_never_suspected():
    with distant(300, nodes=3) as (ring, _):
        ring.kill("n2")
        ring.advance(0.5)  # so that its own probes do not arrive while n1 waits for a response
        ring.start("n2")
        ring.advance(3)
        node = ring.world.hosts["n1"].node
        node.events.clear()
        ring.advance(10)
        assert [event for event in node.events if event[0] == "suspect"] == []


@pytest.mark.parametrize("round_trip_ms", ROUND_TRIPS_MS)
def test_a_fallback_node_replaces_a_silent_distant_replica_within_the_deadline(round_trip_ms):
    with distant(round_trip_ms, nodes=4) as (ring, kv):
        replicas = {key: kv.put(key, 1, w="all").acked_by for key in KEYS}
        key = next(key for key in KEYS if "n1" in replicas[key])
        ring.pause(replicas[key][-1])
        assert list(kv.put(key, 2, w="all").stand_ins.values()) == replicas[key][-1:]


def test_only_the_lowest_recent_round_trip_extends_timeouts():
    links, now_ms = Links(), 0

    def probe(*round_trips_ms: int) -> dict[str, int]:
        nonlocal now_ms
        for took_ms in round_trips_ms:
            now_ms += PACE_MS
            links.sent("n2", now_ms, now_ms)
            links.answered("n2", now_ms, now_ms + took_ms)
        return links.distant

    assert probe(2, *[400] * (SAMPLES - 1)) == {}, "a busy node is sometimes fast"
    assert probe(160) == {"n2": 160}
    assert probe(2) == {}
