"""Requests carry their node's boot and time, and are sent again if the node rejects that stamp."""

import pytest

import dynamo
from dynamo.client.protocol.node_clock import NodeClock
from dynamo.core.base import messages as m
from dynamo.core.base.frames import NO_STAMP
from dynamo.core.base.stamps import stamped_boot
from dynamo.core.coordinator.epoch_check import REFUSALS_MAX
from dynamo.sim import Ring
from dynamo.sim.hardware.network import NetworkConditions
from tests.client.engine_harness import EngineHarness
from tests.support.rings.simulated.connections import held, line_of, primary_of, rejected_stamps

CALLS = {
    "put": lambda kv: kv.put("k", 2).siblings == [] and kv["k"] == 2,
    "get": lambda kv: kv["k"] == 1,
    "modify": lambda kv: kv.modify("k", lambda x: x + 1) == 2,
    "increment": lambda kv: (kv.counter("c").increment(), kv.counter("c").value)[1] == 1,
    "bulk": lambda kv: kv.put_many(dict.fromkeys("abc", 1)) and len(list(kv.scan())) == 4,
    "properties": lambda kv: kv.bucket("other").set_properties(ttl=5) or True,
}


@pytest.mark.invariant("I41")
def test_a_first_put_that_is_held_does_not_revive_a_deleted_key():
    settings = {"timeout_ms_max": 1_000, "background_timeout_ms": 1_000}
    with Ring(nodes=3, seed=1, partitions=1, **settings) as ring:
        kv, other = ring.client(timeout=1), ring.client()
        with held(ring, kv, primary_of(ring)):
            kv["k"] = "secret"
            del kv["k"]
            while any(host.node.replica.keys for host in ring.world.hosts.values()):
                ring.advance(5)  # until the tombstone is purged
            ring.advance(5)
        ring.advance(2)
        assert other.get("k", r="all") is None
        assert ring.world.marks["stamp too old"]


@pytest.mark.parametrize("delay_ms", [1, 150])
def test_a_new_client_writes_to_every_node_without_a_rejection(delay_ms):
    with Ring(nodes=6, seed=1, partitions=32) as ring:
        ring.advance(3)
        kv = ring.client(timeout=5)
        ring.world.network.slow(line_of(kv).name, delay_ms)
        coordinators = {kv.put(f"k{number}", 1).acked_by[0] for number in range(30)}
        assert len(coordinators) > 1
        assert rejected_stamps(ring) == 0
        assert not any(host.node.stats["late_puts"] for host in ring.world.hosts.values())


@pytest.mark.parametrize("is_forwarded", [False, True])
@pytest.mark.parametrize("paused_ms", [-60_000, 950, 1_500, 60_000])
@pytest.mark.parametrize("call", CALLS)
def test_calls_succeed_after_a_clock_has_stood_still(call, paused_ms, is_forwarded):
    """With a negative pause, it is the clocks of the nodes that have."""
    with Ring(nodes=4, seed=1, partitions=1) as ring:
        (outsider,) = set(ring.world.hosts) - set(ring.world.table.owners(0))
        kv = ring.client(via=outsider if is_forwarded else None)
        kv["k"] = 1
        for node in line_of(kv).engine.ring.nodes:
            node.clock._offset_ms -= paused_ms
        assert CALLS[call](kv)


@pytest.mark.parametrize("call", CALLS)
def test_calls_succeed_after_a_restart_that_an_idle_client_has_not_noticed(call):
    with Ring(nodes=3, seed=1, partitions=1) as ring, ring.client() as kv:
        kv["k"] = 1
        ring.world.notice_lost = ring.world._client_scheduler._notice_lost = False
        for name in ring.world.hosts:
            ring.world.end(name)
            ring.world.start(name)
        ring.advance(3)
        assert CALLS[call](kv)
        assert kv.metrics()["retries"] == 0


def test_drifting_clocks_cause_no_rejection():
    with Ring(nodes=3, seed=1, partitions=1, probe_ms=2_000, suspicion_ms=20_000) as ring:
        ring.world.network.conditions = NetworkConditions(jitter_ms=0)
        host, kv = ring.world.hosts[primary_of(ring)], ring.client()
        for _ in range(200):
            kv["k"] = 1
            ring.advance(2)
            host.clock_ms -= 1  # 500 ppm
        assert rejected_stamps(ring) == 0


def reject(harness, address, put):
    harness.answer(address, m.Failed(put.req, m.BAD_STAMP, "too old"))


def test_a_rejected_put_is_sent_again_as_the_same_attempt():
    harness = EngineHarness()
    op = harness.put()
    ((address, first),) = harness.sent()
    reject(harness, address, first)
    assert not op.maybe_applied
    ((to, second),) = harness.sent()
    assert (to, second.put_id, second.attempt) == (address, first.put_id, 0)
    assert second.req != first.req
    reject(harness, address, first)  # a duplicate
    assert (harness.sent(), op.maybe_applied) == ([], True)
    harness.answer(address, m.Failed(second.req, m.TOO_LARGE, "too large"))
    assert op.error.maybe_applied is False


def test_a_rejection_says_nothing_about_an_earlier_attempt():
    harness = EngineHarness()
    op = harness.put()
    harness.sent()
    harness.wait(400)
    ((address, retry),) = [x for x in harness.sent() if type(x[1]) is m.Put]
    reject(harness, address, retry)
    assert op.maybe_applied
    ((_, again),) = harness.sent()
    assert (again.put_id, again.attempt) == (retry.put_id, 1)
    harness.answer(address, m.Failed(again.req, m.TOO_LARGE, "too large"))
    assert isinstance(op.error, dynamo.DynamoError)
    assert op.error.maybe_applied is True


def test_a_response_that_is_read_late_does_not_make_stamps_old():
    clock = NodeClock()
    clock.on_frame(100, 7, 5_000)
    clock.on_frame(900, 7, 5_010)
    assert clock.stamp(1_000, 8, 3) == (stamped_boot(7), 5_903)
    assert clock.seen_ms == 5_010
    clock.on_rejection(900)
    assert clock.stamp(1_000, 0, 3) == (stamped_boot(7), 5_110)


def test_another_node_can_report_a_clock_but_not_what_the_client_has_seen():
    clock = NodeClock()
    clock.on_report(100, 7, 5_000, 2)
    assert (clock.stamp(110, 0, 9), clock.seen_ms) == ((stamped_boot(7), 5_012), 0)
    clock.on_frame(200, 7, 4_000)
    clock.on_report(200, 8, 9_000, 2)
    assert clock.stamp(210, 1, 9) == (stamped_boot(7), 4_011)


def test_a_frame_for_a_node_that_has_just_been_forgotten_has_no_stamp():
    """The failure of one frame can release the receiver of the next."""
    assert EngineHarness().engine.stamp(5, "127.0.0.1:9")[0] == stamped_boot(0)


def test_a_put_that_is_forwarded_on_a_stalled_first_connection_does_not_revive_a_deleted_key():
    settings = {"timeout_ms_max": 1_000, "background_timeout_ms": 1_000}
    with Ring(nodes=4, seed=1, partitions=1, suspicion_ms=60_000, **settings) as ring:
        world, primary = ring.world, primary_of(ring)
        (outsider,) = set(world.hosts) - set(world.table.owners(0))
        links = [(outsider, primary)]
        world.network.conditions = NetworkConditions(jitter_ms=0)  # frames keep their order
        world.end(outsider)
        world.network.cut(links, hold=True)
        world.start(outsider)
        kv, other = ring.client(via=outsider, timeout=1), ring.client()
        other.counter("k").increment()
        with pytest.raises(dynamo.QuorumTimeout):
            kv.counter("k").increment()
        del other["k"]
        ring.advance(10)
        world.post(world.network.mend(world.now_ms, links, hold=True))
        ring.advance(2)
        assert other.get("k", r="all") is None


@pytest.mark.parametrize("call", ["put", "increment"])
@pytest.mark.parametrize("stamp", ["missing", "of another boot", "too old"])
def test_a_forwarded_put_with_an_unusable_stamp_is_sent_again_to_the_same_node(stamp, call):
    with Ring(nodes=4, seed=1, partitions=1, probe_ms=2_000, suspicion_ms=20_000) as ring:
        world, primary = ring.world, primary_of(ring)
        (outsider,) = set(world.hosts) - set(world.table.owners(0))
        kv = ring.client(via=outsider)
        kv["k"] = 1
        clocks, boot = world.hosts[outsider].node.peer_clocks, world.hosts[primary].node.boot
        stamps = {
            "missing": NO_STAMP,
            "of another boot": (boot + 1, 0),
            "too old": (boot, -(10**9)),
        }
        real, unusable = clocks.stamp, [stamps[stamp]]
        clocks.stamp = lambda *args: unusable.pop() if unusable else real(*args)
        if call == "increment":
            kv.counter("c").increment()
            assert kv.counter("c").value == 1
        else:
            assert kv.put("k", 2).acked_by[0] == primary
        assert not unusable
        assert kv.metrics()["retries"] == 0


def test_a_replica_that_keeps_rejecting_the_stamp_is_given_up():
    with Ring(nodes=4, seed=1, partitions=1) as ring:
        world, primary = ring.world, primary_of(ring)
        (outsider,) = set(world.hosts) - set(world.table.owners(0))
        clocks, asked = world.hosts[outsider].node.peer_clocks, []
        kv = ring.client(via=outsider, timeout=5)
        kv["other"] = 1
        real = clocks.stamp
        clocks.stamp = lambda x, now_ms: (
            asked.append(x) or (NO_STAMP if x == primary else real(x, now_ms))
        )
        assert kv.put("k", 1).acked_by[0] != primary
        assert asked.count(primary) == 1 + REFUSALS_MAX
