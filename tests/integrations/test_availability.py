"""Caches and web sessions on hot keys and without a quorum, on simulated rings."""

import logging
import pickle
from unittest.mock import Mock

import msgspec
import pytest

import dynamo
from dynamo.client.calls import modifying
from dynamo.core.base import messages as m
from dynamo.core.values import edits, web_session
from dynamo.integrations.cache import pickled_integer
from dynamo.integrations.django.cache import DynamoCache
from dynamo.integrations.sessions import SessionEnded
from dynamo.sim import Ring
from tests.integrations.flask_caches import flask_cache
from tests.support.rings.manual.base import ManualRing
from tests.support.web_sessions import ADA, Request

pytestmark = pytest.mark.thorough

DETECTED_S = 10


@pytest.fixture(params=["siblings", "newest"])
def ring(request):
    with Ring(nodes=3, partitions=4) as ring:
        for name in "cache", "sessions":
            ring.client().bucket(name).set_properties(conflicts=request.param)
        yield ring


def cache_of(kv):
    return DynamoCache(kv, {})


def together(ring, call, callers):
    return ring.run(*(lambda kv, n=n: call(kv, n) for n in range(callers)))


# --- increments -----------------------------------------------------------------------------------


@pytest.mark.parametrize("number", [0, 1, -1, 255, 2**63 - 1, 1 - 2**63])
def test_a_fixed_width_integer_is_an_ordinary_pickle(number):
    assert pickle.loads(pickled_integer(number)) == number


def test_concurrent_increments_return_every_number_once_and_keep_the_expiry(ring):
    cache_of(ring.client()).set("hits", 0, 60)

    def count(kv, _):
        results = [cache_of(kv).incr("hits") for _ in range(2)]
        assert kv.metrics()["requests"]["put"] == {"ok": 2}
        return results

    results = together(ring, count, 100)
    assert sorted(n for pair in results for n in pair) == list(range(1, 201))
    ring.advance(60)
    assert cache_of(ring.client()).get("hits") is None


@pytest.mark.parametrize("nodes", [3, 5])
def test_increments_through_different_nodes_are_exact(nodes):
    with Ring(nodes=nodes, partitions=4) as ring:
        caches = [cache_of(ring.client(via=node)) for node in ring.nodes]
        caches[0].set("hits", 0)
        results = together(ring, lambda _, number: caches[number % nodes].incr("hits"), 60)
        assert sorted(results) == list(range(1, 61))


def test_concurrent_increments_convert_an_entry_of_0_4_0(ring):
    raw = ring.client().bucket("cache", codec="raw")
    raw.put(b"django::1:hits", pickle.dumps(7, 5), ttl=60)
    results = together(ring, lambda kv, _: cache_of(kv).incr("hits"), 30)
    assert sorted(results) == list(range(8, 38))
    assert raw[b"django::1:hits"] == pickled_integer(37)
    assert raw.ttl(b"django::1:hits") < 60


def test_concurrent_flask_increments_create_the_key_once(ring):
    results = together(ring, lambda kv, _: flask_cache(kv).cache.inc("hits"), 20)
    assert sorted(results) == list(range(1, 21))


@pytest.mark.parametrize(
    ("start", "delta"),
    [(1.5, 1), (1, 0.5), (True, 1), (2**63 - 1, 1), (2**70, -(2**70)), (1, 2**64), (5, -9)],
)
def test_values_that_a_node_cannot_increment_are_incremented_by_the_client(start, delta):
    with Ring(nodes=3, partitions=4) as ring:
        cache = cache_of(ring.client())
        cache.set("n", start)
        assert cache.incr("n", delta) == cache.get("n") == start + delta


def test_an_increment_renews_a_default_ttl_and_adds_none_to_a_permanent_key(ring):
    cache, raw = cache_of(ring.client()), ring.client().bucket("cache", codec="raw")
    cache.set("permanent", 0, None)
    raw.set_properties(ttl=100)
    cache.set("default", 0, None)
    ring.advance(50)
    assert (cache.incr("permanent"), cache.incr("default")) == (1, 1)
    assert raw.ttl(b"django::1:permanent") is None
    assert raw.ttl(b"django::1:default") > 99


def test_a_delete_that_concurrent_writes_overtake_still_deletes(ring, monkeypatch):
    cache = cache_of(ring.client())
    cache.set("k", 1)
    monkeypatch.setattr(modifying, "pop", Mock(side_effect=dynamo.Overtaken("overtaken")))
    assert cache.delete("k") is True
    assert cache.get("k") is None


def test_a_deleted_or_expired_key_is_not_incremented(ring):
    cache = cache_of(ring.client())
    cache.set("expired", 1, 1)
    cache.set("deleted", 1)
    cache.delete("deleted")
    ring.advance(2)
    for key in "expired", "deleted", "missing":
        with pytest.raises(ValueError, match="not found"):
            cache.incr(key)


@pytest.mark.parametrize("call", ["set", "delete", "touch"])
def test_other_writes_are_not_starved_by_increments(ring, call):
    cache_of(ring.client()).set("hits", 1000)
    running = [True]

    def act(kv, number):
        cache = cache_of(kv)
        if number:
            while running:
                try:
                    cache.incr("hits")
                except ValueError:
                    return None
            return None
        ring.advance(0.05)
        began = ring.now
        cache.delete("hits") if call == "delete" else getattr(cache, call)("hits", 5)
        running.clear()
        return ring.now - began

    assert together(ring, act, 30)[0] < 0.1
    ring.advance(6 if call == "touch" else 0)
    value = cache_of(ring.client()).get("hits")
    assert value < 1000 if call == "set" else value is None


@pytest.mark.parametrize("node", ["n1", "n2", "n3"])
def test_increments_do_not_raise_while_a_node_stalls(ring, node):
    cache_of(ring.client()).set("hits", 0)

    def count(kv, number):
        for step in range(10):
            if (number, step) == (0, 3):
                ring.pause(node)
            cache_of(kv).incr("hits")

    together(ring, count, 6)
    assert cache_of(ring.client()).get("hits") > 30


def test_a_node_that_missed_increments_does_not_reset_the_count(ring):
    one, other = (cache_of(ring.client(via=node)) for node in ("n1", "n2"))
    one.set("hits", 0)
    ring.wait_converged()
    ring.partition({"n1"})
    assert [other.incr("hits") for _ in range(5)][-1] == 5
    ring.advance(0.3)
    ring.heal()
    assert one.incr("hits") == 6  # before its hint has been delivered


@pytest.mark.parametrize("payload", [b"", b"\xc1", b"\x92\x65\x01", b"\x92\x66\x91\x01"])
def test_a_malformed_edit_is_rejected(payload):
    response = ManualRing(3).put_payload("n1", payload, m.UPDATE | m.EDIT)
    assert response.code == m.INVALID


def test_an_increment_cannot_change_the_bytes_of_a_crdt():
    manual_ring = ManualRing(3)
    state = web_session.encode(web_session.Record())
    manual_ring.put_payload("n1", state, 0)
    edit = msgspec.msgpack.encode(edits.Increment(state[:1], state[9:], 1))
    flags = m.UPDATE | m.EDIT
    put = m.Put(
        9, 1000, manual_ring.full(), 1, 0, m.CAUSAL, b"", b"i" * 16, 0, 0, 0, flags, 0, edit
    )
    assert manual_ring._ask("n1", put, 12).code == m.WRONG_TYPE


# --- session saves --------------------------------------------------------------------------------


def loaded(kv, key, **options):
    """Load a session, and return the flow that saves it with a new field."""
    request = Request(kv, key, **options)
    return lambda **fields: request.stored.run(request.stored.save(request | fields))


def test_concurrent_saves_keep_every_field_one_value_and_a_small_context(ring):
    large = {"draft": "x" * 50_000}
    key = Request(ring.client()).save(**large)
    together(ring, lambda kv, n: Request(kv, key).save(**{f"f{n}": n}), 60)
    assert Request(ring.client(), key) == large | {f"f{n}": n for n in range(60)}
    entry = ring.client().bucket("sessions").read(key)
    assert len(entry.value[web_session.WRAPPER]) == 1
    assert len(bytes(entry.context)) < 50


def test_a_save_can_shorten_a_session(ring):
    kv = ring.client()
    key = Request(kv, lifetime=1000).save(**ADA)
    Request(kv, key, lifetime=10).save(a=1)
    assert kv.bucket("sessions").ttl(key) <= 10


@pytest.mark.invariant("T5", "I24")
@pytest.mark.quick
def test_saves_that_race_with_a_logout_neither_undo_it_nor_shorten_its_marker(ring):
    for _ in range(5):
        key = Request(ring.client()).save(**ADA)

        def act(kv, number, key=key):
            request = Request(kv, key)
            request.logout() if number == 5 else request.save(**{f"f{number}": 1})

        together(ring, act, 12)
        assert ring.client().bucket("sessions").ttl(key) > web_session.GRACE_MS / 1000
        assert Request(ring.client(), key) == {}


def test_a_save_that_exceeds_the_value_limit_changes_nothing():
    with Ring(nodes=3, partitions=4, value_bytes_max=1000) as ring:
        key = Request(ring.client()).save(a="x" * 600)
        with pytest.raises(dynamo.ValueTooLarge):
            Request(ring.client(), key).save(b="x" * 600)
        assert list(Request(ring.client(), key)) == ["a"]


# --- always_available -----------------------------------------------------------------------------


def test_a_cache_works_on_one_node_of_three(ring):
    ring.kill("n1")
    ring.kill("n2")
    ring.advance(DETECTED_S)
    cache = DynamoCache(ring.client(), {"OPTIONS": {"always_available": True}})
    began = ring.now
    cache.set_many({"a": 1, "b": 1.5})
    assert (cache.add("a", 5), cache.add("c", 5), cache.get_or_set("d", 7)) == (False, True, 7)
    assert (cache.incr("a"), cache.incr("b"), cache.touch("c", 9)) == (2, 2.5, True)
    assert (cache.delete("d"), cache.delete("d"), "d" in cache) == (True, False, False)
    assert cache.get_many("abcd") == {"a": 2, "b": 2.5, "c": 5}
    assert ring.now - began < 0.4, "no call waited for a timeout of a third of a second"
    with pytest.raises(dynamo.ScanUnavailable):
        cache.clear()
    with pytest.raises(dynamo.QuorumUnavailable):
        cache_of(ring.client()).add("e", 1)


def test_sessions_work_on_one_node_of_three_and_a_logout_is_logged_and_wins(ring, caplog):
    staying, leaving = (Request(ring.client()).save(**ADA) for _ in range(2))
    ring.wait_converged()
    ring.partition({"n3"})
    ring.advance(DETECTED_S)
    small, large = (ring.client(via=node, always_available=True) for node in ("n3", "n1"))
    began = ring.now
    Request(small, staying).save(a=1)
    fresh = Request(small, Request(small).save(**ADA)).rotate()
    with caplog.at_level(logging.WARNING, "dynamo.integrations"):
        Request(large, Request(large).save(**ADA)).logout()
        assert not caplog.records
        Request(small, leaving).logout()
        assert len(caplog.records) == 1
    assert ring.now - began < 1
    Request(large, staying).save(b=2)
    rotated = Request(large, leaving).rotate()
    assert (Request(small, leaving), Request(large, rotated)) == ({}, ADA)
    ring.heal()
    ring.wait_converged()
    kv = ring.client()
    assert (Request(kv, staying), Request(kv, fresh)) == (ADA | {"a": 1, "b": 2}, ADA)
    assert Request(kv, rotated) == {}


@pytest.fixture
def five():
    """A ring, and a client of a node that is no replica of the keys that `elsewhere` accepts."""
    with Ring(nodes=5, partitions=8) as ring:

        def elsewhere(bucket, key):
            return "n1" not in ring.client().bucket(bucket).read(key, explain=True).trace.owners

        yield ring, ring.client(via="n1", always_available=True), elsewhere


@pytest.mark.parametrize("seconds", [0, DETECTED_S])
def test_a_logout_without_any_replica_wins_over_a_rotation(five, seconds):
    ring, small, elsewhere = five
    large = ring.client(via="n5", always_available=True)
    keys = iter(lambda: Request(large).save(**ADA), None)
    key = next(key for key in keys if elsewhere("sessions", key))
    request, save = Request(small, key), loaded(small, key)
    ring.partition({"n1"})
    ring.advance(seconds)
    with pytest.raises(dynamo.QuorumUnavailable):
        Request(small, key)
    save(a=1)
    request.logout()
    with pytest.raises(SessionEnded):
        save(b=2)
    rotated = Request(large, key).rotate()  # every replica of the old id is on this side
    assert Request(large, rotated) == ADA
    ring.heal()
    for _ in range(20):  # before, during and after the hint's delivery
        Request(large, rotated)
    ring.wait_converged()
    assert Request(large, rotated) == {}


def test_a_save_succeeds_if_its_replicas_become_unreachable_after_its_read(five):
    ring, small, elsewhere = five
    keys = iter(lambda: Request(small).save(**ADA), None)
    key = next(key for key in keys if elsewhere("sessions", key))
    request = Request(small, key)

    def save():
        flow = request.stored.save(request | {"a": 1})
        yield next(flow)
        ring.partition({"n1"})
        yield from flow

    request.stored.run(save())
    ring.heal()
    ring.wait_converged()
    assert Request(small, key) == ADA | {"a": 1}


def test_a_save_without_any_replica_does_not_revive_an_expired_session(five):
    ring, small, elsewhere = five
    keys = iter(lambda: Request(small, lifetime=5).save(**ADA), None)
    save = loaded(small, next(key for key in keys if elsewhere("sessions", key)))
    ring.partition({"n1"})
    ring.advance(DETECTED_S)
    with pytest.raises(SessionEnded):
        save(a=1)


def test_a_rotation_in_a_healthy_ring_is_verified_immediately(five):
    _, kv, _ = five
    request = Request(kv, Request(kv, Request(kv).save(**ADA)).rotate())
    assert request == ADA
    assert not request.stored._stored.unverified


def test_a_cache_without_any_replica_accepts_writes_but_reports_no_miss(five):
    ring, small, elsewhere = five
    key = next(str(n) for n in range(99) if elsewhere("cache", f"django::1:{n}"))
    ring.partition({"n1"})
    ring.advance(DETECTED_S)
    cache = cache_of(small)
    for call in cache.get, cache.incr, lambda key: cache.add(key, 1):
        with pytest.raises(dynamo.QuorumUnavailable):
            call(key)
    cache.set(key, 1)
    assert (cache.incr(key), cache.get(key)) == (2, 2)
    for call in cache.delete, cache.get:  # the delete removes this side's value, and still raises
        with pytest.raises(dynamo.QuorumUnavailable):
            call(key)
