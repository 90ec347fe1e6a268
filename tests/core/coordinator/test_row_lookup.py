"""A coordinator reads a quorum before it applies an update (T8). Updates stay available."""

from __future__ import annotations

from contextlib import contextmanager

import pytest
from django.core.signing import JSONSerializer

from dynamo.core.base import messages as m
from dynamo.core.values import crdt, dvv
from dynamo.core.values.crdt import COUNTER, INCREMENT
from dynamo.integrations.cache import BUCKET
from dynamo.integrations.django.cache import DynamoCache
from dynamo.integrations.sessions import WebSession
from dynamo.sim import Ring
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.simulated.histories import DEFAULTS, delay_repairs


@contextmanager
def ring_with_counter(nodes: int | None = 3, **settings):
    """Yield a ring whose counter is 100, and its replicas."""
    with Ring(nodes, **DEFAULTS | settings) as ring:
        ring.client().counter("hits").increment(100)
        ring.advance(3)
        yield ring, ring.world.table.owners(0)


def assert_starts_from_zero(ring: Ring, name: str) -> None:
    ring.client(via=name).counter("hits").increment()
    assert ring.client().get("hits", r=2) == 1


@pytest.mark.invariant("T8")
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("offset_s", [0, 0.25, 0.5, 0.75])
def test_an_update_just_after_a_blip_sees_the_delete(nodes, offset_s):
    with ring_with_counter(nodes) as (ring, (first, second, _)):
        delay_repairs(ring)
        ring.advance(offset_s)
        ring.partition(first)
        ring.client(via=second).delete("hits")
        ring.heal()
        assert_starts_from_zero(ring, first)


def increment_together(manual_ring: ManualRing, via: str, keys: str) -> list[m.Message]:
    """Send increments that arrive in one step, and return the messages between nodes."""
    manual_ring.sent.clear()
    for key in keys:
        put_id = f"{key} {manual_ring.now}"
        manual_ring.update(via, COUNTER, [[], INCREMENT, 1], put_id=put_id, key=key, ms=0)
    manual_ring.run(12)
    return [message for _, _, message in manual_ring.sent]


def test_the_lookups_of_one_step_take_one_message_per_replica():
    manual_ring = ManualRing(3, exchange_ms=1_000_000)
    increment_together(manual_ring, "n1", "abc")
    manual_ring.lose = lambda source, target, x: target == "n1" and isinstance(x, m.Replicate)
    manual_ring.delete("n2", "delete", key="b")
    manual_ring.lose = lambda source, target, x: False
    sent = increment_together(manual_ring, "n1", "abc")
    assert [len(x.rows) for x in sent if type(x) is m.LookupBatch] == [3, 3]
    assert [len(x.reqs) for x in sent if type(x) is m.SameRows] == [2, 2]
    assert not any(isinstance(x, m.AskId) for x in sent)
    assert [manual_ring.merged("n1", key) for key in "abc"] == [2, 1, 2]


def test_a_session_save_makes_no_lookup():
    with ring_with_counter() as (ring, replicas):
        session = WebSession(ring.client(), None, JSONSerializer(), lambda data: 60)
        session.run(session.create({}))
        for page in range(3):
            session.run(session.save({"page": page}))
        stats = [ring.world.hosts[name].node.stats for name in replicas]
        assert sum(x["row_lookups"] for x in stats) == 1  # that of the counter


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


@pytest.mark.parametrize("seconds", [0, 20])
def test_a_replica_makes_a_lookup_if_the_coordinator_died_before_it_sent_a_write(seconds):
    with ring_with_counter() as (ring, (first, second, _)):
        delay_repairs(ring)
        ring.world.network.cut([(first, second)], False)
        ring.client(via=first).delete("hits")
        ring.kill(first)
        ring.advance(seconds)
        assert_starts_from_zero(ring, second)


def test_a_blip_does_not_let_an_increment_revive_a_cache_entry():
    with ring_with_counter(replica_timeout_ms=2_000) as (ring, (first, second, _)):
        delay_repairs(ring)
        cache = DynamoCache(ring.client(), {})
        cache.set("calls", 1)
        cache.incr("calls")
        entries = ring.client(via=second).bucket(BUCKET)
        (entry,) = entries.scan()
        ring.partition(first)
        entries.delete(entry.key)
        ring.heal()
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
        for name in others:
            ring.pause(name)
        ring.advance(silent_s)
        kv.counter("hits").increment()
        assert kv.get("hits", r=1) == 101


def test_an_update_that_needs_a_replica_waits_for_its_row_and_is_applied_once():
    manual_ring = ManualRing()
    first = manual_ring.owners()[0]
    increment = [[], INCREMENT, 1]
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


@pytest.mark.invariant("T8")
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
    assert isinstance(manual_ring.put(first, context=context, flags=m.KEEP_TTL), m.PutOk)
    assert [value[dvv.EXPIRES_MS] for value in dvv.values_of(manual_ring.row(first))] == [0]
