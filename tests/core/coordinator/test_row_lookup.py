"""A coordinator asks for a row if it may be behind, and only then. Updates stay available."""

from __future__ import annotations

from contextlib import contextmanager

import pytest

from dynamo.core.base import messages as m
from dynamo.core.values import crdt, dvv
from dynamo.core.values.crdt import COUNTER, INCREMENT
from dynamo.integrations.django.cache import DynamoCache
from dynamo.sim import Ring
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.simulated.histories import DEFAULTS, delay_repairs

WINDOW_S = 1.3  # as in the manual


@contextmanager
def ring_with_counter(nodes: int | None = 3, **settings):
    """Yield a ring whose counter is 100, and its replicas."""
    with Ring(nodes, **DEFAULTS | settings) as ring:
        ring.client().counter("hits").increment(100)
        ring.advance(3)
        yield ring, ring.world.table.owners(0)


def lookups(ring: Ring, name: str) -> int:
    """Increment the counter through a node, and return the row lookups that this took."""
    stats = ring.world.hosts[name].node.stats
    before = stats["row_lookups"]
    ring.client(via=name).counter("hits").increment()
    return stats["row_lookups"] - before


def assert_starts_from_zero(ring: Ring, name: str) -> None:
    ring.client(via=name).counter("hits").increment()
    assert ring.client().get("hits", r=2) == 1


@pytest.mark.parametrize("nodes", [1, 2, 3, 5])
def test_a_healthy_ring_makes_no_lookup(nodes):
    with ring_with_counter(nodes) as (ring, replicas):
        for _ in range(12):
            assert [lookups(ring, name) for name in replicas] == [0] * len(replicas)
            ring.advance(1.3)


@pytest.mark.parametrize("nodes", [3, 5])
def test_lookups_end_while_a_node_is_down_and_after_it_has_caught_up(nodes):
    with ring_with_counter(nodes) as (ring, (first, second, third)):
        ring.kill(first)
        ring.advance(2)
        assert lookups(ring, second) == lookups(ring, third) == 1
        ring.advance(12)
        assert lookups(ring, second) == lookups(ring, third) == 0
        ring.start(first)
        ring.advance(3)
        assert lookups(ring, first) == 0


@pytest.mark.thorough
def test_lookups_end_although_the_key_is_always_being_updated():
    manual_ring = ManualRing(partitions=1, exchange_ms=300)
    node = manual_ring.nodes["n1"]
    has_asked = []
    for period in range(3):
        before = node.stats["row_lookups"]
        for n in range(800 if period == 1 else 20):
            manual_ring.update("n1", COUNTER, [[], INCREMENT, 1], put_id=f"{period} {n}", ms=1)
            manual_ring.update("n2", COUNTER, [[], INCREMENT, 1], put_id=f"{period} {n}b", ms=0)
        has_asked.append(node.stats["row_lookups"] > before)
        if not period:
            node.detector.catch_up.on_interruption()
    assert has_asked == [False, True, False]


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("offset_s", [0, 0.25, 0.5, 0.75])
def test_a_node_learns_of_a_lost_write_within_the_window(nodes, offset_s):
    with ring_with_counter(nodes) as (ring, (first, second, _)):
        delay_repairs(ring)
        ring.advance(offset_s)
        ring.partition(first)
        ring.client(via=second).delete("hits")
        ring.heal()
        ring.advance(WINDOW_S)
        assert_starts_from_zero(ring, first)


@pytest.mark.parametrize("is_suspended", [False, True])
def test_the_first_step_after_a_stall_makes_a_lookup(is_suspended):
    with ring_with_counter() as (ring, (first, second, _)):
        delay_repairs(ring)
        kv = ring.client(via=first, timeout=10)
        kv.get("hits")
        ring.world.pause(first, freeze=is_suspended)
        ring.client(via=second).delete("hits")
        ring.advance(3)
        ring.world.hosts[first].queue.clear()
        ring.world.at(ring.world.now_ms + 20, ring.world.resume, first)
        kv.counter("hits").increment()
        assert kv["hits"] == 1


def test_a_node_that_had_no_disk_space_makes_a_lookup():
    with ring_with_counter() as (ring, (first, second, _)):
        delay_repairs(ring)
        disk = ring.world.hosts[first].disk
        disk.disk_full = disk.disk_exhausted = True
        ring.client(via=second).delete("hits")
        ring.advance(0.02)
        disk.disk_full = disk.disk_exhausted = False
        assert_starts_from_zero(ring, first)


@pytest.mark.parametrize("seconds", [WINDOW_S, 20])
def test_a_replica_makes_a_lookup_if_the_coordinator_died_before_it_sent_a_write(seconds):
    with ring_with_counter() as (ring, (first, second, _)):
        delay_repairs(ring)
        ring.world.network.cut([(first, second)], False)
        ring.client(via=first).delete("hits")
        ring.kill(first)
        ring.advance(seconds)
        assert_starts_from_zero(ring, second)


def test_a_restart_does_not_let_an_increment_revive_a_cache_entry():
    with ring_with_counter(replica_timeout_ms=2_000) as (ring, (first, _, _)):
        delay_repairs(ring)
        cache = DynamoCache(ring.client(), {})
        cache.set("calls", 1)
        cache.incr("calls")
        ring.kill(first)
        cache.delete("calls")
        ring.start(first)
        cache = DynamoCache(ring.client(via=first), {})
        with pytest.raises(ValueError, match="not found"):
            cache.incr("calls")


@pytest.mark.thorough
@pytest.mark.parametrize("timeout", [0.2, 1])
@pytest.mark.parametrize("silent_s", [0, 2, 12], ids=["up", "suspect", "down"])
@pytest.mark.parametrize(
    ("nodes", "options"), [(3, {"w": 1}), (3, {"always_available": True}), (5, {})]
)
def test_an_update_succeeds_without_a_read_quorum(nodes, options, silent_s, timeout):
    with ring_with_counter(nodes) as (ring, (first, *others)):
        kv = ring.client(via=first, timeout=timeout, **options)
        kv.get("hits")
        ring.world.hosts[first].node.detector.catch_up.on_interruption()
        for name in others:
            ring.pause(name)
        ring.advance(silent_s)
        kv.counter("hits").increment()
        assert kv.get("hits", r=1) == 101


def test_an_update_that_needs_a_replica_waits_for_its_row_and_is_applied_once():
    manual_ring = ManualRing()
    first = manual_ring.owners()[0]
    increment = [[], INCREMENT, 1]
    manual_ring.nodes[first].detector.catch_up.on_interruption()
    manual_ring.nodes[first].replica.ids.mark_incomplete()  # as after a start with an empty disk
    manual_ring.hold = lambda source, target, message: isinstance(message, m.IdIs)
    for attempt in range(2):
        assert (
            manual_ring.update(first, COUNTER, increment, put_id="p", attempt=attempt, ms=350)
            is None
        )
    assert manual_ring.row(first) == []
    manual_ring.release()
    manual_ring.run()
    assert isinstance(manual_ring.answer(), m.PutOk)
    assert manual_ring.merged(first, r=3) == 1


def test_an_empty_replica_does_not_complete_a_lookup():
    manual_ring = ManualRing()
    first, second, third = manual_ring.owners()
    manual_ring.update(first, COUNTER, [[], INCREMENT, 100], put_id="old")
    manual_ring.kill(first)
    manual_ring.delete(second, "delete")
    manual_ring.kill(second)
    manual_ring.wipe(second)
    manual_ring.lose = lambda source, target, x: isinstance(x, m.Roots)
    manual_ring.hold = lambda source, target, x: source == third and isinstance(x, m.IdIs)
    manual_ring.start(first)
    manual_ring.start(second)
    manual_ring.run(100)
    assert manual_ring.update(first, COUNTER, [[], INCREMENT, 1], put_id="new") is None
    manual_ring.settle()
    assert manual_ring.merged(first, r=3) == 1


def test_a_rewrite_does_not_inherit_the_expiry_of_a_crdt_that_was_deleted():
    manual_ring = ManualRing()
    first, second, _ = manual_ring.owners()
    state = crdt.encode(crdt.CrdtState(COUNTER))
    obj = dvv.encode([(b"a" * 12, 1, [(b"p" * 16, dvv.CRDT, 1, 2 * manual_ring.epoch_ms, state)])])
    for node in manual_ring.nodes.values():
        node.replica.merge(manual_ring.partition(), manual_ring.storage_key(), obj)
    manual_ring.lose = lambda source, target, x: target == first and isinstance(x, m.Replicate)
    context = manual_ring.delete(second, "delete").context
    manual_ring.nodes[first].detector.catch_up.on_interruption()
    assert isinstance(manual_ring.put(first, context=context, flags=m.KEEP_TTL), m.PutOk)
    assert [value[dvv.EXPIRES_MS] for value in dvv.values_of(manual_ring.row(first))] == [0]


def test_setting_the_ttl_again_corrects_a_late_expiry_after_a_resend():
    with ring_with_counter() as (ring, (first, _, _)):
        kv = ring.client()
        kv.set("cart").add("jam")
        ring.partition(first)
        kv.set("cart").add("tea")
        ring.kill(first)
        kv.set("cart", ttl=30).add("milk")
        ring.heal()
        ring.start(first)
        ring.wait_converged()
        assert kv.ttl("cart") is None
        kv.touch("cart", 5)
        ring.advance(6)
        assert kv.get("cart", r="all") is None


@pytest.mark.parametrize(
    ("reuse", "expected"),
    [
        (lambda kv: kv.set("cart").add("milk"), [{"milk"}]),
        (lambda kv: kv.set("cart", ttl=5).add("milk"), [{"jam", "tea"}]),
        (lambda kv: kv.put("cart", 1), [1, {"jam", "tea"}]),
    ],
    ids=["same lifetime", "limit: shorter lifetime", "limit: another type"],
)
def test_a_second_delete_removes_a_first_attempt_that_outlived_a_reuse(reuse, expected):
    with ring_with_counter() as (ring, (first, _, _)):
        kv = ring.client()
        kv.set("cart").add("jam")
        ring.partition(first)
        kv.set("cart").add("tea")
        ring.kill(first)
        kv.delete("cart")
        reuse(kv)
        ring.heal()
        ring.start(first)
        ring.wait_converged()
        ring.advance(6)
        assert list(kv.read("cart").siblings) == expected
        kv.delete("cart")
        assert kv.get("cart", r="all") is None
