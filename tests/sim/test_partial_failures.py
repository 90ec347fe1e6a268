"""Slow nodes, one-way links, thin links and overload, on simulated rings with server timeouts."""

from __future__ import annotations

import asyncio
import random
from collections import Counter

import pytest

import dynamo
import dynamo.sim
from dynamo.core.base.throttle import PAUSE_MS, RepairThrottle
from dynamo.core.cluster.flow_control import HINTS
from dynamo.core.coordinator.fanout import Fanout
from dynamo.core.hints.hint_delivery import BUSY_DIVISOR, STEP_BYTES, HintDelivery
from dynamo.core.hints.hint_index import QUEUE_MAX
from dynamo.sim.runs.partial import BAD_NODES
from dynamo.sim.runs.simulation import draw, run
from tests.support.rings.simulated.server_timers import server_ring, total

pytestmark = pytest.mark.thorough


def node(ring, name):
    return ring.world.hosts[name].node


def coordinator(kv, key="k"):
    return kv.put(key, 1, explain=True).trace.coordinator


def work(ring, kv, seconds):
    """Overwrite a key for this long, and return the coordinators in order, without repeats."""
    seen, until = [], ring.now + seconds
    while ring.now < until:
        try:
            name = coordinator(kv)
            seen += [name] if seen[-1:] != [name] else []
        except dynamo.QuorumTimeout:
            pass
        ring.advance(0.05)
    return seen


# --- one bad node ---------------------------------------------------------------------------------


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(len(BAD_NODES)), ids=list(BAD_NODES))
def test_one_bad_node_is_not_noticed(seed):
    report = run(draw(seed, "bad-node"), tracing=False)
    assert not report.violations, report.story()
    assert report.marks["latency checked with one bad node"]


@pytest.mark.parametrize(
    ("fault", "why"),
    [
        ({"network": 0.05}, "its responses take 1"),
        ({"disk": 0.05}, "its disk takes 50 ms per read or write"),
        ({"cpu": 0.005}, "its CPU takes 5,000 microseconds per message"),
        ({"stall": 1}, "some of its responses take up to"),
        ({"loss": 0.2}, "of the probes to it are lost"),
    ],
)
def test_clients_leave_a_slow_primary_and_return_when_it_recovers(fault, why):
    with server_ring() as ring:
        kv = ring.client()
        assert work(ring, kv, 0.5) == ["n1"]
        ring.slow("n1", **fault)
        work(ring, kv, 5)
        assert work(ring, kv, 3) == ["n3"]
        assert why in node(ring, "n3").outliers.report()["n1"]["why"]
        ring.heal()
        assert work(ring, kv, 10) == ["n3", "n1"]
        assert kv["k"] == 1


@pytest.mark.invariant("I27")
@pytest.mark.quick
def test_a_new_client_avoids_the_slow_node_from_its_first_call():
    with server_ring() as ring:
        ring.slow("n1", network=0.03)
        ring.advance(5)
        assert {coordinator(ring.client()) for _ in range(8)} == {"n3"}


def test_a_relapse_is_avoided_for_longer():
    with server_ring() as ring:
        held = []
        for _ in range(2):
            ring.slow("n1", network=0.05)
            ring.advance(5)
            ring.heal()
            began = ring.now
            while node(ring, "n2").detector.outliers:
                ring.advance(0.2)
            held.append(ring.now - began)
        assert 4 <= held[0] <= held[1] - 3


@pytest.mark.parametrize(
    "disturb",
    [
        lambda ring: [ring.slow(name, network=0.03, disk=0.02) for name in ring.nodes],
        lambda ring: ring.cut_one_way("n1", "n2"),
        lambda ring: (ring.pause("n1"), ring.advance(1), ring.resume("n1")),
    ],
    ids=["all nodes are slow", "one link is broken", "one pause"],
)
def test_no_node_is_avoided_if(disturb):
    with server_ring() as ring:
        kv = ring.client()
        work(ring, kv, 0.5)
        disturb(ring)
        assert work(ring, kv, 10) == ["n1"]
        assert not total(ring, "outliers_found")


@pytest.mark.parametrize("fault", [{"network": 0.03}, {"disk": 0.03}], ids=["network", "disk"])
def test_a_ring_that_is_slow_as_a_whole_causes_few_extra_attempts(fault):
    with server_ring() as ring:
        kv = ring.client()
        work(ring, kv, 0.5)
        for name in ring.nodes:
            ring.slow(name, **fault)
        for i in range(50):
            kv.put(f"k{i}", i)
            assert kv.get(f"k{i}") == i
        assert kv.metrics()["retries"] + kv.metrics()["hedges"] <= 10


@pytest.mark.parametrize("delay", [0.03, 0.08])
def test_probe_rounds_end_in_a_ring_that_stays_slow_as_a_whole(delay):
    with server_ring() as ring:
        kv = ring.client()
        for name in ring.nodes:
            ring.slow(name, network=delay)
        work(ring, kv, 8)
        rounds = total(ring, "probe_rounds")
        work(ring, kv, 10)
        assert total(ring, "probe_rounds") == rounds > 0
        ring.slow("n1", network=1)
        assert work(ring, kv, 10)[-1] != "n1", "a node that is slower still is avoided"
        assert "n1" in node(ring, "n2").detector.outliers


def test_a_node_that_cannot_send_rejects_an_increment_before_applying_it():
    with server_ring() as ring:
        pinned = ring.client(via="n1")
        pinned.counter("c").increment()
        ring.cut_one_way("n1", ["n2", "n3"])
        ring.advance(4)
        with pytest.raises(dynamo.QuorumUnavailable) as raised:
            pinned.counter("c").increment()
        assert not raised.value.maybe_applied
        ring.client().counter("c").increment()
        ring.heal()
        ring.wait_converged()
        assert pinned["c"] == 2


def test_racing_conditional_writes_have_one_winner_while_the_primary_changes():
    with server_ring() as ring:
        winners = Counter()

        def racer(kv):
            for number in range(40):
                ring.advance(max(0, began + number * 0.4 - ring.now))
                has_won = kv.add(f"lock{number}", 1)
                winners[number] += has_won

        began = ring.now
        ring.slow("n1", network=0.02)
        ring.world.at(ring.world.now_ms + 6_000, ring.heal)
        ring.run(racer, racer, racer)
        assert total(ring, "outliers_found")
        assert not node(ring, "n2").detector.outliers
        assert set(winners.values()) == {1}


def test_a_client_with_a_slow_link_of_its_own_does_not_become_a_second_coordinator():
    with server_ring() as ring:
        far, near = ring.client(), ring.client()
        world, deliver = ring.world, ring.world._delivery
        slow_link = {"n1", next(iter(world.clients))}

        def delay(source, target, frame):
            delay_ms = 60 if {source, target} == slow_link else 0
            world.at(world.now_ms + delay_ms, deliver, source, target, frame)

        world._delivery = delay
        assert work(ring, far, 7) == ["n1", "n3"]
        assert not total(ring, "outliers_found")

        def write(kv):
            for number in range(60):
                kv["hot"] = f"{id(kv)} {number}"

        ring.run(lambda _: write(far), lambda _: write(near))
        assert len(near.read("hot").siblings) == 1
        assert not node(ring, "n3").stats["conflicts"], "n3 forwarded every overwrite"


# --- overload -------------------------------------------------------------------------------------


@pytest.mark.heavy
def test_an_overloaded_ring_serves_every_call_and_avoids_no_node():
    async def callers(kv):
        async def caller(number):
            while ring.now < until:
                await kv.put(f"k{number}", 1)
                done[0] += 1

        await asyncio.gather(*map(caller, range(256)))

    with server_ring() as ring:
        for name in ring.nodes:
            ring.slow(name, cpu=0.0005)
        until, done = ring.now + 4, [0]
        ring.run_async(callers, timeout=5)
        assert total(ring, "outliers_found") == 0
        assert done[0] > 0.8 * 4 / (3 * 0.0005), "a put costs its primary three messages"


def test_a_put_that_has_timed_out_in_another_site_is_not_retried_at_the_last_moment():
    with server_ring(sites={"eu": 3, "us": 3}) as ring:
        kv = ring.client(site="eu")
        kv.put("first", 1)
        ring.cut_off("us")
        with pytest.raises(dynamo.QuorumTimeout):
            kv.put("k", 1, sites=2)
        assert kv.metrics()["retries"] == 0


# --- background transfers -------------------------------------------------------------------------


@pytest.fixture
def early_hints(monkeypatch):
    """Store a late put's hint at once, as a node does that is short of memory."""
    monkeypatch.setattr(Fanout, "_waits_for_link", lambda fanout, op, name: False)


def fill(kv, keys, size):
    rng = random.Random(1)
    for first in range(0, keys, 100):
        items = {f"k{i}": rng.randbytes(size) for i in range(first, min(keys, first + 100))}
        assert not kv.put_many(items).failed


def seconds_to_receive(ring, names, rows):
    """Return the time from the first row to the last."""
    while not (count := sum(node(ring, name).replica.keys for name in names)):
        ring.advance(0.02)
    began = ring.now
    while count < rows and ring.now < began + 100:
        ring.advance(0.05)
        count = sum(node(ring, name).replica.keys for name in names)
    return ring.now - began


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [0, 1], ids=["slow link", "long link"])
def test_a_backlog_drains_at_the_speed_of_the_link(seed):
    report = run(draw(seed, "thin-link"), tracing=False)
    assert not report.violations, report.story()
    assert report.marks["backlog drained over a thin link"]


@pytest.mark.heavy
@pytest.mark.parametrize("how", ["hints", "anti-entropy", "refill"])
@pytest.mark.parametrize(("mbit", "rtt"), [(10, 0.002), (20, 0.2)])
def test_each_kind_of_transfer_fills_a_thin_link_without_repeats(how, mbit, rtt):
    limits = {"hint_bytes_max": 1} if how == "anti-entropy" else {}
    size = mbit * 10**6 // 8 * 16  # 16 seconds of the link
    with server_ring(sites={"eu": 1, "us": 1}, n=1, rtt=rtt, partitions=32, **limits) as ring:
        if how != "refill":
            ring.cut_off("us")
            ring.advance(10)
        fill(ring.client(site="eu"), size // 50_000, 50_000)
        ring.advance(2)
        if how == "refill":
            ring.wipe("n2")
        ring.heal()
        ring.limit_bandwidth("us", mbit=mbit)
        ring.world.held_down.clear()
        ring.world.start("n2")
        assert seconds_to_receive(ring, ["n2"], size // 50_000) <= 16 / 0.7
        assert ring.world.network.counts["bytes"] <= 1.3 * size
        assert total(ring, "hints_unanswered") + total(ring, "pages_lost") == 0


@pytest.mark.invariant("I28")
@pytest.mark.quick
@pytest.mark.usefixtures("early_hints")
def test_a_backlog_that_builds_up_behind_lost_hints_defers_anti_entropy():
    with server_ring(sites={"eu": 1, "us": 1}, n=1, rtt=0.02, probe_timeout_ms=900) as ring:
        kv, n1 = ring.client(site="eu"), node(ring, "n1")
        ring.cut_off("us")
        kv.put_many({"a": bytes(20_000), "b": bytes(20_000)}, timeout=0.1)
        while len(n1.components.hint_delivery._in_flight) < 2:  # they fill the window, and are lost
            ring.advance(0.01)
        assert not n1.components.sender.repair_wait_ms("n2")
        kv.put_many({f"k{i}": bytes(20_000) for i in range(50)}, timeout=0.1)
        ring.heal()  # before the peer is marked down
        ring.advance(0.5)
        node(ring, "n2").components.exchange.hurry(["n1"])
        assert seconds_to_receive(ring, ["n2"], 52) < 10
        assert (total(ring, "exchange_pulled"), total(ring, "hints_unanswered")) == (0, 2)


@pytest.mark.usefixtures("early_hints")
def test_the_window_doubles_in_each_round_trip_after_an_outage():
    with server_ring(sites={"eu": 1, "us": 1}, n=1, rtt=0.2, partitions=32) as ring:
        ring.cut_off("us")  # hints time out until the site is marked down
        fill(ring.client(site="eu"), 400, 20_000)
        ring.advance(12)
        assert total(ring, "hints_unanswered")
        ring.heal()
        assert seconds_to_receive(ring, ["n2"], 400) <= 15 * 0.2


@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "with clients"])
def test_a_step_sends_a_bounded_number_of_hinted_bytes(monkeypatch, is_busy):
    sizes, run_step = [], HintDelivery.run
    limit = STEP_BYTES // BUSY_DIVISOR if is_busy else STEP_BYTES
    monkeypatch.setattr(RepairThrottle, "is_busy", lambda throttle, now_ms: is_busy)

    def measured(delivery, now_ms):
        before = len(delivery._in_flight)
        run_step(delivery, now_ms)
        sizes.append((len(delivery._in_flight) - before) * 50_000)

    with server_ring(sites={"eu": 1, "us": 1}, n=1, rtt=0.002) as ring:
        ring.cut_off("us")
        ring.advance(10)
        fill(ring.client(site="eu"), 300, 50_000)
        monkeypatch.setattr(HintDelivery, "run", measured)
        ring.heal()
        assert seconds_to_receive(ring, ["n2"], 300) < 10
    assert limit <= max(sizes) < limit + 50_000


def test_a_backlog_pauses_after_a_client_request():
    with server_ring(sites={"eu": 1, "us": 1}, n=1, rtt=0.02) as ring:
        ring.cut_off("us")
        ring.advance(10)
        kv, n1 = ring.client(site="eu"), node(ring, "n1")
        fill(kv, 600, 5_000)
        ring.heal()
        while len(n1.components.hint_delivery._in_flight) < 20:
            ring.advance(0.001)
        now_ms = n1.turn.now_ms
        n1.components.throttle.record_queue_delay(0, now_ms)
        n1.components.sender.windows["n2"].size = 1 << 20
        n1.components.sender.windows["n2"].next_ms = now_ms
        assert n1.components.sender.ready_at_ms("n2", HINTS) == now_ms + PAUSE_MS
        assert seconds_to_receive(ring, ["n2"], 600) < 10


@pytest.mark.parametrize(("every_ms", "paused_ms"), [(1, 200), (3, 200), (20, 100)])
def test_pauses_for_clients_take_at_most_a_fifth_of_the_time(every_ms, paused_ms):
    throttle, paused = RepairThrottle(1_000, 0), 0
    for now_ms in range(1_000):
        throttle.record_queue_delay(-1 if now_ms % every_ms else 0, now_ms)
        paused += throttle.resume_ms > now_ms
    assert paused_ms <= paused <= paused_ms + 6


@pytest.mark.parametrize("change", ["join", "leave"])
def test_a_ring_change_keeps_to_a_low_transfer_limit(change):
    limit, received = 100_000, []
    nodes = 3 if change == "join" else 4
    with server_ring(nodes, partitions=32, transfer_arcs=4, transfer_bytes_per_s=limit) as ring:
        fill(ring.client(), 200, 10_000)
        world = ring.world

        def sample():
            nodes = [host.node for host in world.hosts.values() if host.node]
            received.append([each.stats["copied_bytes"] for each in nodes])
            assert all(len(each.components.exchange.copies.by_partition) <= 4 for each in nodes)
            world.at(world.now_ms + 1_000, sample)

        sample()
        ring.change([{"verb": change, "node": ring.add_node() if change == "join" else "n4"}])
        steps = zip(received, received[2:], strict=False)
        most = max(b - a for old, new in steps for a, b in zip(old, new, strict=False))
        assert limit < most <= 2.6 * limit


@pytest.mark.heavy
def test_hints_beyond_the_queue_are_found_on_disk_among_those_of_other_targets():
    with server_ring(sites={"eu": 1, "us": 2}, n=1, exchange_ms=10**7) as ring:
        ring.cut_off("us")
        ring.advance(10)
        fill(ring.client(site="eu"), 3 * QUEUE_MAX, 1)
        hints = node(ring, "n1").hints
        assert [len(index.queue) for index in hints.pending.values()] == [QUEUE_MAX] * 2
        node(ring, "n1").components.throttle.paused = True
        ring.kill("n3")
        waiting = hints.counts()["n3"]
        ring.heal()
        ring.advance(4)
        assert hints.counts() == {"n3": waiting}
        hints.check()


@pytest.mark.heavy
def test_writes_that_outrun_the_link_are_reported_and_do_not_flood_it():
    with server_ring(sites={"eu": 1, "us": 1}, n=1) as ring:
        kv, n1, network = ring.client(site="eu"), node(ring, "n1"), ring.world.network
        ring.limit_bandwidth("us", mbit=4)
        for second in range(20):
            for tenth in range(10):
                kv.put_many({f"{second}.{tenth}.{i}": bytes(15_000) for i in range(10)})
                ring.advance(0.09)
        assert list(n1.components.hint_delivery.growing()) == ["n2"]
        assert max(network._free_ms.values()) - ring.world.now_ms < 4_000
        assert n1.detector.usable("n2")
        ring.limit_bandwidth("us", mbit=1_000)
        ring.advance(10)
        assert not n1.hints.pending
        assert not n1.components.hint_delivery.growing()


def test_a_removed_node_with_an_old_disk_learns_the_table_and_compares_its_rows():
    with dynamo.sim.Ring(nodes=4, partitions=4) as ring:
        fill(ring.client(), 20, 1)
        ring.advance(1)
        snapshot = ring.world.hosts["n4"].disk.snapshot()
        for _ in range(3):
            ring.kill("n4")
            ring.start("n4")
            ring.advance(2)
        ring.kill("n4")
        ring.advance(4)
        ring.remove("n4")
        ring.world.take_back("n4", snapshot, told=False)
        ring.world.held_down.clear()
        ring.world.start("n4")
        ring.advance(30)
        assert node(ring, "n4").returning.state_name == "compared"
        assert node(ring, "n4").returning.count + node(ring, "n4").returning.outdated == 0


@pytest.mark.parametrize(
    "call",
    [
        lambda ring: ring.slow("n1", network=-1),
        lambda ring: ring.slow("n1", disk="1"),
        lambda ring: ring.slow("n1", loss=20),
        lambda ring: ring.limit_bandwidth("n1", mbit=float("nan")),
    ],
)
def test_an_invalid_impairment_is_rejected(call):
    with dynamo.sim.Ring() as ring, pytest.raises(dynamo.ConfigurationError, match="must be"):
        call(ring)
