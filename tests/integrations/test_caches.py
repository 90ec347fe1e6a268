"""The Django and Flask-Caching backends."""

import asyncio
from fractions import Fraction
from itertools import count
from typing import Any

import pytest
from cachelib.serializers import JSONSerializer

import dynamo
from dynamo.client.calls import conditional
from dynamo.integrations.django.cache import DynamoCache
from dynamo.sim import Ring
from dynamo.testing import FakeClient
from tests.integrations.flask_caches import flask_cache


def test_django_timeouts() -> None:
    kv = FakeClient()
    cache = DynamoCache(kv, {"TIMEOUT": 10})
    cache.set_many(dict.fromkeys("abcde", 1))
    cache.set("a", Fraction(1, 3), None)
    cache.set("b", 2, 0)
    assert [cache.touch("c", None), cache.touch("d", -1), cache.touch("b")] == [True, True, False]
    assert [cache.add("a", 5), cache.add("f", 5, 0), cache.add("g", None)] == [False, True, True]
    kv.advance(9)
    assert cache.incr("e") == 2
    assert list(cache.get_many("abcdefg")) == list("aceg")
    kv.advance(2)
    assert cache.get_many("abcdefg") == {"a": Fraction(1, 3), "c": 1}
    with pytest.raises(ValueError, match="not found"):
        cache.incr("e")
    assert [cache.delete("a"), cache.delete("a")] == [True, False]


def test_django_async_calls() -> None:
    cache = DynamoCache(FakeClient(), {})

    async def main() -> None:
        await cache.aset_many({"a": 0, "b": 0}, version=2)
        await asyncio.gather(*(cache.aincr("a", version=2) for _ in range(20)))
        await cache.adelete_many(["b"], version=2)
        assert await cache.aget_many("ab", version=2) == {"a": 20}
        assert await cache.aget_or_set("a", 7) == 7

    asyncio.run(main())


@pytest.mark.invariant("I17", "I24")
def test_racing_adds_and_increments() -> None:
    def work(kv: Any) -> bool:
        cache = DynamoCache(kv, {})
        added = cache.add("hits", 0)
        for _ in range(10):
            cache.incr("hits")
        return added

    with Ring(nodes=3) as ring:
        assert sum(ring.run(*[work] * 6)) == 1
        assert DynamoCache(ring.client(), {}).get("hits") == 60


def test_a_touch_that_loses_every_race_succeeds(monkeypatch: pytest.MonkeyPatch) -> None:
    # No time for another attempt.
    monkeypatch.setattr(conditional, "is_last_round", lambda *_: True)
    with Ring(nodes=3) as ring:
        DynamoCache(ring.client(), {}).set("a", 1, None)
        assert all(ring.run(*[lambda kv: DynamoCache(kv, {}).touch("a", 10)] * 6))
        ring.advance(11)
        assert DynamoCache(ring.client(), {}).get("a") is None


def test_every_call_resolves_siblings_and_an_outage_raises() -> None:
    with Ring(nodes=3) as ring:
        cache, other = (DynamoCache(ring.client(via=node, w=1), {}) for node in ("n1", "n3"))
        ring.partition({"n1", "n2"}, {"n3"})
        other.set_many(dict.fromkeys("abcdefg", 1))
        ring.advance(1)
        cache.set_many(dict.fromkeys("abcdefg", 2))
        with pytest.raises((dynamo.QuorumUnavailable, dynamo.QuorumTimeout)):
            other.get_many("ab")
        ring.heal()
        ring.wait_converged()
        assert (cache.get("a"), cache.incr("b"), cache.add("c", 9)) == (2, 3, False)
        assert (cache.touch("d"), cache.delete("e")) == (True, True)
        cache.set("f", 4)
        cache.delete_many("g")
        assert other.get_many("abcdefg") == {"a": 2, "b": 3, "c": 2, "d": 2, "f": 4}


def test_a_delete_removes_a_value_written_since_the_last_read() -> None:
    cache = DynamoCache(FakeClient(), {})
    with dynamo.request():
        assert cache.get("a") is None
        with dynamo.request():
            cache.set("a", 1)
        cache.delete_many(["a"])
        assert "a" not in cache


def test_clear_keeps_other_data() -> None:
    kv = FakeClient()
    caches = [DynamoCache(store, {}) for store in (kv, kv.bucket("pages"))]
    caches += [flask_cache(kv, CACHE_KEY_PREFIX=prefix) for prefix in ("a", "ab")]
    kv["key"] = kv.bucket("cache")["key"] = 1
    for cache in caches:
        cache.set("key", 1)
    for cache in caches:
        assert cache.get("key") == 1
        cache.clear()
        assert cache.get("key") is None
    assert kv["key"] == kv.bucket("cache")["key"] == 1


@pytest.mark.parametrize("serializer", [None, JSONSerializer])
def test_flask_caching(serializer: Any) -> None:
    kv, calls = FakeClient(), count()
    cache = flask_cache(kv, CACHE_DEFAULT_TIMEOUT=10, CACHE_SERIALIZER=serializer)

    @cache.memoize()
    def compute(argument: str) -> int:
        return next(calls)

    assert [compute("a"), compute("b"), compute("a")] == [0, 1, 0]
    cache.delete_memoized(compute, "a")
    assert [compute("a"), compute("b")] == [2, 1]
    items = {"": 1, "x" * 5000: 2, "x" * 5001: 3, "\ud800 é": 4}
    assert cache.set_many(items, timeout=0) == list(items)
    assert [cache.add("new", 1), cache.add("new", 2)] == [True, False]
    assert [cache.cache.inc("n", 3), cache.cache.dec("n")] == [3, 2]
    kv.advance(11)
    assert cache.get_dict("new", *items) == {"new": None} | items
    assert cache.delete_many("", "n") == ["", "n"]
    assert not cache.has("n")
