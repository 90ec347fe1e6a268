"""An increment keeps an entry's own timeout, whatever the bucket's default TTL."""

import pytest

from dynamo.core.coordinator import put_decision
from dynamo.core.values import dvv
from dynamo.integrations.django.cache import DynamoCache
from dynamo.sim import Ring
from dynamo.testing import FakeClient
from tests.integrations.flask_caches import flask_cache

pytestmark = pytest.mark.thorough

DEFAULT_S = 60


@pytest.fixture(params=["siblings", "newest"])
def conflicts(request):
    return request.param


@pytest.fixture(params=["ring", "fake"])
def store(request, conflicts):
    """A client whose bucket `cache` has a default TTL, and a function that advances its clock."""
    with Ring(nodes=3, partitions=4, probe_ms=2_000, suspicion_ms=8_000) as ring:
        kv = FakeClient() if request.param == "fake" else ring.client()
        kv.bucket("cache").set_properties(ttl=DEFAULT_S, conflicts=conflicts)
        yield kv, (kv if request.param == "fake" else ring).advance


def seconds_left(kv):
    raw = kv.bucket("cache", codec="raw")
    return [round(raw.ttl(entry.key)) for entry in raw.scan()]


def test_increments_keep_a_timeout_that_equals_the_default(store):
    kv, advance = store
    django, flask = DynamoCache(kv, {}), flask_cache(kv).cache
    starts = {"integer": 0, "large": 2**70, "float": 0.5}
    for key, start in starts.items():
        assert django.add(key, start, DEFAULT_S)
        assert flask.set(key, start, DEFAULT_S)
    for change in (django.incr, flask.inc), (django.decr, flask.dec):
        advance(10)
        for key in starts:
            assert change[0](key) == change[1](key)
    assert seconds_left(kv) == [DEFAULT_S - 20] * 6


def test_modify_keeps_an_own_ttl_that_equals_the_default(store):
    kv, advance = store
    bucket = kv.bucket("cache")
    bucket.put("put", 0, ttl=DEFAULT_S)
    bucket.put("touched", 0)
    bucket.touch("touched", DEFAULT_S)
    bucket.put("default", 0)
    advance(10)
    for key in "put", "touched", "default":
        bucket.modify(key, lambda number: number + 1)
    assert sorted(seconds_left(kv)) == [DEFAULT_S - 10, DEFAULT_S - 10, DEFAULT_S]


def test_a_remaining_time_that_equals_the_default_is_not_renewed():
    kv = FakeClient()
    cache = DynamoCache(kv, {})
    cache.set("older", 0, DEFAULT_S)
    kv.bucket("cache").set_properties(ttl=DEFAULT_S)
    cache.set("longer", 0, DEFAULT_S + 10)
    for _ in range(2):
        kv.advance(10)
        cache.incr("older")
        cache.incr("longer")
    assert sorted(seconds_left(kv)) == [DEFAULT_S - 20, DEFAULT_S - 10]


def test_a_forwarded_put_keeps_the_origin_of_its_ttl():
    with Ring(nodes=4, partitions=1) as ring:
        (other,) = set(ring.nodes) - set(ring.world.table.owners(0))
        ring.client().bucket("cache").set_properties(ttl=DEFAULT_S)
        ring.advance(2)
        cache = DynamoCache(ring.client(via=other), {})
        cache.set("own", 0, DEFAULT_S)
        cache.set("default", 0, None)
        ring.advance(5)
        assert (cache.incr("own"), cache.incr("default")) == (1, 1)
        assert sorted(seconds_left(ring.client())) == [DEFAULT_S - 5, DEFAULT_S]


@pytest.mark.parametrize("flags", [0, dvv.DEFAULT_TTL], ids=["0.4.0", "0.5.0"])
def test_an_inferred_default_is_renewed_by_modify_but_not_by_an_increment(flags, monkeypatch):
    kv = FakeClient()
    kv.bucket("cache").set_properties(ttl=DEFAULT_S)
    with monkeypatch.context() as patch:
        patch.setattr(put_decision, "with_expiry", lambda value, *_: dvv.with_flags(value, flags))
        DynamoCache(kv, {}).set("hits", 0, DEFAULT_S)
        kv.bucket("cache").put("plain", 0)
    for _ in range(2):
        kv.advance(10)
        DynamoCache(kv, {}).incr("hits")
        kv.bucket("cache").modify("plain", lambda number: number + 1)
    assert sorted(seconds_left(kv)) == [DEFAULT_S - 20, DEFAULT_S]
