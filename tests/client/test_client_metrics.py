"""Client metrics, their Prometheus collector, and client logging."""

from __future__ import annotations

import json
import logging
import random

import pytest

import dynamo
from dynamo.client.protocol.metrics import LATENCIES_MAX, RESPONSE_BITS, ClientMetrics
from dynamo.core.base import messages as m
from dynamo.testing import FakeClient, Ring
from tests.support.fakes.socket_ring import SocketFakeRing

pytestmark = pytest.mark.thorough


def test_requests_are_counted_by_outcome() -> None:
    with Ring(nodes=3) as ring:
        kv = ring.client(merge=dynamo.merge.union, write_back=True)
        kv.put("k", ["a"], context=None)
        kv.put("k", ["b"], context=None)
        assert sorted(kv["k"]) == ["a", "b"]  # written back: a third put
        with pytest.raises(dynamo.ConfigurationError):
            kv.get("k", r=4)
        ring.client().put("k", ["c"])  # by another client, without a read
        ring.kill("n2")
        with pytest.raises(dynamo.OperationError):
            kv.put("k", ["d"], w=3, sloppy=False, timeout=0.2)
        metrics = kv.metrics()
        assert metrics["requests"]["get"] == {"ok": 1, "ConfigurationError": 1}
        assert metrics["requests"]["put"].pop("ok") == 3
        assert sum(metrics["requests"]["put"].values()) == 1
        assert (metrics["merges"], metrics["conflicts"], metrics["in_flight"]) == (1, 0, 0)
        assert metrics["latency"]["put"]["count"] == 3
        assert list(metrics["nodes"]) == ["n1", "n2", "n3"]
        assert json.loads(json.dumps(metrics)) == metrics


def test_latency_statistics_cover_only_successful_requests() -> None:
    kv = FakeClient()
    for ms in (3, 3, 3, 700):
        kv.slow(ms / 1000, times=1)
        kv.get("k")
    kv.time_out("k", applied=True)
    with pytest.raises(dynamo.QuorumTimeout):
        kv.put("k", 1)
    metrics = kv.metrics()
    spans = metrics["latency"]["get"]
    assert (spans["p50"], spans["p99"], spans["max"]) == (0.004, 0.701, 0.701)
    assert spans["sum"] == pytest.approx(0.713)
    assert [count for _, count in spans["buckets"]] == [0, 0, 3, 3, 3, 3, 3, 3, 3, 4, 4, 4, 4]
    assert (metrics["requests"]["put"]["QuorumTimeout"], metrics["maybe_applied"]) == (1, 1)
    assert metrics["latency"]["put"]["count"] == 0


def test_thinning_latency_samples_bounds_memory_and_keeps_totals() -> None:
    metrics, rng = ClientMetrics(), random.Random(1)
    for ms in [*range(5_000), *[rng.randrange(20_000) for _ in range(5_000)]]:
        metrics.buckets[b""].latencies[ms << RESPONSE_BITS | m.NUMBERS[m.GetOk]] += 1
    before = metrics.snapshot(None)["latency"]["get"]
    metrics.compact()
    after = metrics.snapshot(None)["latency"]["get"]
    assert len(metrics.buckets[b""].latencies) < LATENCIES_MAX / 4
    for name in ("count", "sum", "buckets"):
        assert after[name] == before[name]
    for name in ("p50", "p99", "max"):
        assert after[name] == pytest.approx(before[name], rel=0.04)


@pytest.mark.net
def test_ring_and_node_reachability_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "dynamo")
    with SocketFakeRing() as ring, dynamo.connect(ring.url, timeout=10) as kv:
        kv["a"] = 1
    assert "the ring fake, version 1: n1, n2, n3" in caplog.messages
    assert any(text.endswith("can be reached") for text in caplog.messages)
