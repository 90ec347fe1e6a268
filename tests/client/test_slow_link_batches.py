"""A bulk call succeeds on a slow link wherever the same keys succeed one at a time."""

from __future__ import annotations

from itertools import combinations

import pytest

import dynamo
from dynamo.client.api.raw import Raw
from dynamo.client.calls import failing_keys
from dynamo.core.base import messages as m
from tests.support.rings.simulated.server_timers import server_ring
from tests.support.rings.simulated.slow_links import limit, values_of

SMALL, LARGE = [100] * 60, [20_000] * 20
ORDERS = {
    "large": LARGE,
    "small then large": SMALL + LARGE,
    "large then small": LARGE + SMALL,
    "mixed": [100, 100, 2_000, 20_000] * 15,
}
THOROUGH = pytest.mark.thorough
LINKS = ["client", pytest.param("shared", marks=THOROUGH)]


@pytest.fixture
def ring():
    with server_ring() as ring:
        yield ring


def stored(ring, sizes):
    items = values_of(sizes)
    ring.client(timeout=10).put_many(items, w=3).check()
    return items


def slow_client(ring, mbit=1, link="client", **options):
    kv = ring.client(**options)
    kv.ping()
    limit(ring, kv, mbit, link)
    return kv


def submitted(kv, monkeypatch):
    """Return a list to which every operation of the client is added when it starts."""
    ops, transport = [], kv._driver.transport
    begin = transport.begin
    monkeypatch.setattr(transport, "begin", lambda op, ended: (ops.append(op), begin(op, ended)))
    return ops


def seconds(ring, call):
    began = ring.now
    call()
    return ring.now - began


@pytest.mark.parametrize("link", LINKS)
@pytest.mark.parametrize("order", ORDERS)
def test_get_many_finds_every_value_at_1_mbit(ring, order, link):
    items = stored(ring, ORDERS[order])
    assert slow_client(ring, link=link).get_many(items).found == items


@pytest.mark.parametrize("link", LINKS)
@pytest.mark.parametrize("order", ORDERS)
def test_put_many_stores_every_value_at_1_mbit(ring, order, link):
    items = values_of(ORDERS[order])
    assert not slow_client(ring, link=link).put_many(items).failed
    assert ring.client().get_many(items).found == items


@THOROUGH
@pytest.mark.parametrize("sizes", [[100] * 300, [1_000] * 100, [100, 100, 1_000] * 50])
def test_writes_succeed_if_the_links_between_nodes_are_slow_too(ring, sizes):
    kv, items = slow_client(ring, link="nodes"), values_of(sizes)
    assert not kv.put_many(items).failed
    assert not kv.delete_many(items).failed


def test_a_read_that_meets_a_backlog_between_nodes_is_repeated(ring):
    items = stored(ring, [10_000] * 60)
    assert slow_client(ring, link="nodes").get_many(items).found == items


def test_a_call_does_not_rely_on_the_speed_that_the_previous_one_has_found(ring):
    kv, items = ring.client(), values_of(LARGE)
    kv.put_many(items).check()
    limit(ring, kv, 1)
    assert not kv.put_many(items).failed
    assert kv.get_many(items).found == items


@THOROUGH
def test_values_near_the_limit_succeed_among_small_ones(ring):
    kv, items = slow_client(ring, 100), values_of(SMALL + [4_100_000] * 5 + SMALL)
    assert not kv.put_many(items).failed
    assert kv.get_many(items).found == items


def test_large_values_of_one_size_cross_the_link_about_once(ring):
    items = stored(ring, [100_000] * 150)
    assert slow_client(ring, 100).get_many(items).found == items
    assert ring.world.network.counts["bytes"] < 1.3 * 150 * 100_000


def test_siblings_count_towards_the_size_of_a_response(ring):
    items = values_of([8_000] * 30)
    for writer in range(3):
        kv = ring.client(merge=max, write_back=False)
        kv.get_many(items)
        kv.put_many({k: b"%d" % writer + v for k, v in items.items()}, context=None, w=3).check()
    found = slow_client(ring, merge=max, write_back=False).get_many(items).found
    assert found == {key: b"2" + value for key, value in items.items()}


def test_the_asyncio_client_is_paced_too(ring):
    items = values_of(ORDERS["small then large"])

    async def copy(kv):
        limit(ring, kv, 1)
        return (await kv.put_many(items)).failed, (await kv.get_many(items)).found

    assert ring.run_async(copy) == [({}, items)]


def test_scans_ranges_watches_and_batch_blocks_are_paced(ring):
    kv, items = slow_client(ring), values_of(LARGE)
    for view in kv.group("g"), kv.bucket("b"):
        with view.batch() as changes:
            for key, value in items.items():
                changes.put(key, value)
    assert {entry.key: entry.value for entry in kv.group("g").range()} == items
    assert {entry.key: entry.value for entry in kv.bucket("b").scan()} == items
    with kv.group("g").watch() as watch:
        assert {(entry := next(watch)).key: entry.value for _ in items} == items
    assert kv.bucket("b").delete_all() == len(items)


def test_flows_that_read_and_then_write_large_values_are_paced(ring):
    """Imports and rollbacks run such flows."""
    kv, items, errors = slow_client(ring), values_of(SMALL + LARGE), []
    raw = Raw(kv)

    def replace(key):
        full = kv._calls.full_key(key)
        current = yield from raw.read(full)
        yield from raw.put(full, kv._calls.coder.encode(key, items[key]), current.context)

    raw.stream(((key, replace(key)) for key in items), lambda *ended: errors.append(ended[2]))
    assert errors == [None] * len(items)


def test_a_write_that_has_timed_out_is_not_repeated(ring, monkeypatch):
    kv, items = ring.client(), values_of([20_000] * 200)
    ops = submitted(kv, monkeypatch)
    results = kv.put_many(items, progress=lambda done: limit(ring, kv, 1), raise_on_error=False)
    assert results.failed
    assert all(error.maybe_applied for error in results.failed.values())
    assert len([op for op in ops if op.kind is m.Put]) == len(items)


def test_a_value_that_is_too_large_for_the_link_fails_alone(ring):
    items = stored(ring, [*LARGE, 400_000, *LARGE])
    assert list(slow_client(ring).get_many(items, raise_on_error=False).failed) == ["k0020"]


@pytest.mark.parametrize("call", ["get_many", "put_many"])
def test_a_deadline_block_limits_the_waiting_and_the_repeats(ring, call):
    items = stored(ring, SMALL + LARGE * 3)
    kv, began = slow_client(ring), ring.now
    with dynamo.deadline(2):
        results = getattr(kv, call)(items, raise_on_error=False)
    assert ring.now - began < 2.01
    assert {error.timeout for error in results.failed.values()} == {True}


@pytest.mark.parametrize("fault", ["pause", "kill"])
@pytest.mark.parametrize("nodes", [["n1", "n2", "n3"], ["n2", "n3"]])
@pytest.mark.parametrize("call", ["get_many", "put_many"])
def test_an_outage_does_not_cost_one_timeout_per_key(ring, call, nodes, fault):
    kv, items = ring.client(sloppy=False), stored(ring, [20_000] * 100)
    kv.ping()
    for name in nodes:
        getattr(ring, fault)(name)
    began = ring.now
    assert len(getattr(kv, call)(items, raise_on_error=False).failed) == len(items)
    assert ring.now - began < 3.5


@pytest.mark.parametrize("paused", [["n1", "n2", "n3"], ["n2", "n3"]])
def test_an_outage_during_a_call_does_not_cost_one_timeout_per_key(ring, paused):
    kv, items = ring.client(sloppy=False), stored(ring, [100] * 1_000)

    def pause(done):
        for name in paused if done == 100 else []:
            ring.pause(name)

    began = ring.now
    assert kv.get_many(items, progress=pause, raise_on_error=False).failed
    assert ring.now - began < 12


def test_a_node_that_responds_without_a_ring_does_not_prolong_a_call():
    with server_ring(sites={"eu": 3, "us": 1}) as ring:
        ring.wipe("n4")
        ring.cut_off("us")
        ring.start("n4")
        kv, items, began = ring.client(via="n4"), values_of([100] * 100), ring.now
        with dynamo.deadline(30):
            assert len(kv.get_many(items, raise_on_error=False).failed) == len(items)
        assert ring.now - began < 3.5


def test_small_values_on_a_fast_link_take_one_round_trip(ring, monkeypatch):
    kv, items = ring.client(), values_of([100] * 100)
    kv.put_many({f"earlier{key}": value for key, value in items.items()}).check()
    ops = submitted(kv, monkeypatch)
    for call in kv.put_many, kv.get_many, kv.delete_many:
        ops.clear()
        call(items).check()
        assert len(ops) == len(items)
        assert len({op.started_ms for op in ops}) == 1


def test_a_repeated_call_on_a_fast_link_sends_the_rest_after_its_first_round(ring):
    kv, items = ring.client(), values_of([1_000] * 100)
    kv.put_many({f"earlier{key}": value for key, value in items.items()}).check()
    one = seconds(ring, lambda: kv.put("single", 1))
    assert seconds(ring, lambda: kv.put_many(items).check()) < 3 * one


@pytest.mark.parametrize("sizes", [[1_000] * 300, [5_000] * 100, [20_000] * 30])
def test_repeated_writes_succeed_at_1_mbit(ring, sizes):
    kv = slow_client(ring)
    for call in range(2):
        items = {f"{call}{key}": value for key, value in values_of(sizes).items()}
        assert not kv.put_many(items).failed


@pytest.mark.parametrize("slowness", [{"disk": 0.2}, {"network": 0.05}])
def test_latency_alone_does_not_reduce_a_batch_to_single_requests(ring, slowness):
    for name in ring.nodes:
        ring.slow(name, **slowness)
    kv = ring.client(timeout=2)
    one = seconds(ring, lambda: kv.put("first", 1))
    assert seconds(ring, lambda: kv.put_many(values_of([100] * 500)).check()) < 20 * one


@pytest.mark.parametrize("call", ["get_many", "put_many"])
def test_a_latency_that_causes_retries_does_not_reduce_a_batch_to_single_requests(ring, call):
    kv, items = ring.client(), stored(ring, [1_000] * 100)
    kv.ping()
    ring.world.network.slow(kv._driver.transport.line.name, 200)
    if call == "put_many":
        items = {f"new{key}": value for key, value in items.items()}
    assert seconds(ring, lambda: getattr(kv, call)(items).check()) < 15 * 0.4


def keys_on(kv, items, names):
    """Return the keys that have all of these nodes among their replicas."""
    replicas, full_key = kv._calls.pacing().replicas, kv._calls.full_key
    return {key for key in items if set(names) <= replicas(full_key(key))}


@pytest.mark.parametrize(
    ("size", "count", "slow"),
    [
        (10, 600, ["n1", "n2"]),
        pytest.param(20_000, 200, ["n1", "n2"], marks=THOROUGH),
        pytest.param(1_000, 600, ["n1", "n2", "n4"], marks=THOROUGH),
    ],
)
def test_keys_on_slow_disks_do_not_throttle_the_others(size, count, slow):
    with server_ring(nodes=6, partitions=64) as ring:
        kv, items = ring.client(sloppy=False), values_of([size] * count)
        kv.ping()
        for name in slow:
            ring.slow(name, disk=2)
        began = ring.now
        results = kv.put_many(items, raise_on_error=False)
        assert ring.now - began < 8
        failing = [keys_on(kv, items, pair) for pair in combinations(slow, 2)]
        assert results.failed.keys() == set().union(*failing) != set()


@THOROUGH
@pytest.mark.parametrize("fault", ["kill", "slow disk"])
def test_large_values_of_healthy_nodes_succeed_at_1_mbit_beside_failing_keys(fault):
    with server_ring(nodes=6, partitions=64) as ring:
        kv, items = slow_client(ring, link="shared", sloppy=False), values_of([20_000] * 60)
        for name in "n1", "n2":
            ring.kill(name) if fault == "kill" else ring.slow(name, disk=2)
        ring.advance(10)
        results = kv.put_many(items, raise_on_error=False)
        assert results.failed.keys() == keys_on(kv, items, ["n1", "n2"]) != set()


@THOROUGH
def test_postponed_keys_are_bounded_and_each_is_written_once(monkeypatch):
    monkeypatch.setattr(failing_keys, "POSTPONED_MAX", 20)
    with server_ring(nodes=6, partitions=64) as ring:
        kv, items = ring.client(sloppy=False), values_of([10] * 1_000)
        kv.ping()
        ring.kill("n1")
        ring.kill("n2")
        ring.advance(10)
        ops = submitted(kv, monkeypatch)
        results = kv.put_many(items, raise_on_error=False)
        assert results.failed.keys() == keys_on(kv, items, ["n1", "n2"])
        puts = [op for op in ops if op.kind is m.Put]
        assert len(puts) == len({op.key for op in puts}) == len(items)
        assert any(op.error is None for op in puts[-150:]), "not all failing keys went last"
