"""Large values on simulated links with limited bandwidth."""

from __future__ import annotations

import random

import pytest

from dynamo.sim.runs.simulation import draw, run
from tests.support.repetitions import slow_after
from tests.support.rings.simulated.server_timers import server_ring, total

pytestmark = pytest.mark.thorough

VALUE = random.Random(1).randbytes(3_000_000)


def copies(ring) -> float:
    """A frame between two nodes is counted on both links, and one of a client on one."""
    return ring.world.network.counts["bytes"] / len(VALUE)


@pytest.mark.parametrize(("nodes", "mbit", "timeout"), [(3, 100, 1), (5, 100, 1), (3, 20, 10)])
def test_a_large_put_is_sent_once_and_delays_small_calls_little(nodes, mbit, timeout):
    with server_ring(nodes=nodes) as ring:
        for name in ring.world.hosts:
            ring.limit_bandwidth(name, mbit=mbit)
        times, done = [], []

        def large(kv):
            kv.put("large", VALUE, timeout=timeout)
            ring.advance(1)
            done.append(True)

        def small(kv):
            while not done:
                began = ring.now
                kv.counter("visits").increment()
                times.append(ring.now - began)
                ring.advance(0.1)

        ring.run(large, small)
        assert max(times) < 0.15
        assert copies(ring) < 1 + 2 * 2.1
        assert ring.client().get("large", r="all", timeout=10) == VALUE


def test_a_delay_that_is_not_its_own_queue_does_not_starve_a_transfer():
    with server_ring() as ring:
        kv = ring.client()
        kv.put("first", VALUE, w="all")
        ring.advance(1)
        ring.limit_bandwidth("n1", mbit=1_000)
        ring.slow("n2", network=0.03)
        began = ring.now
        kv.put("second", VALUE, w="all", timeout=10)
        assert ring.now - began < 1.5


def test_a_stopping_coordinator_still_replaces_a_replica_that_receives_nothing():
    with server_ring(nodes=5) as ring:
        first, second, _ = sorted(ring.client().put("large", 1, w="all").acked_by)
        ring.pause(second)
        world, kv = ring.world, ring.client(via=first)
        world.at(world.now_ms + 100, lambda: world.hosts[first].node.cluster.drain(True))
        assert len(kv.put("large", VALUE, w=3).acked_by) == 3


def test_a_large_get_is_neither_hedged_nor_retried():
    with server_ring() as ring:
        kv = ring.client()
        kv.put("large", VALUE, w="all")
        for name in ring.world.hosts:
            ring.limit_bandwidth(name, mbit=100)
        assert kv.get("large") == VALUE
        ring.advance(1)
        assert copies(ring) < 1.05


@pytest.mark.parametrize("paused", ["n2", "n3"])
def test_a_large_get_does_not_wait_for_a_paused_replica(paused):
    with server_ring() as ring:
        kv = ring.client()
        kv.put("large", VALUE, w="all")
        ring.limit_bandwidth("n1", mbit=10_000)
        ring.pause(paused)
        began = ring.now
        assert kv.get("large") == VALUE
        assert ring.now - began < 0.2


def test_a_page_that_outlasts_its_timeout_is_not_requested_again():
    with server_ring() as ring:
        ring.client().put("large", VALUE, w="all")
        ring.advance(1)
        ring.limit_bandwidth("n3", mbit=8)
        ring.world.wipe("n3")
        ring.world.start("n3")
        ring.advance(5)
        assert ring.world.hosts["n3"].node.ready
        assert total(ring, "large_messages") == 2 + 1


@pytest.mark.heavy
@pytest.mark.parametrize("seed", slow_after(1, range(130_001, 130_007)))
def test_the_large_profile_keeps_the_invariants(seed):
    report = run(draw(seed, "large"), tracing=False)
    assert not report.violations, report.story()
