"""The calls of django-redis on the Django cache, and Redis's key patterns."""

from datetime import timedelta

import pytest

import dynamo
from dynamo.client.patterns import Pattern, escape
from dynamo.integrations.cache import KEY_BYTES_MAX, Cache
from dynamo.integrations.django.cache import DynamoCache
from dynamo.sim import Ring
from dynamo.testing import FakeClient

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(
    ("pattern", "prefix", "matching", "others"),
    [
        ("h?llo", "h", "hello hallo", "hllo heello"),
        ("h*llo", "h", "hllo heeello", "hello! Hello"),
        ("h[ae]llo", "h", "hello hallo", "hillo"),
        ("h[^e]llo", "h", "hallo h^llo", "hello"),
        ("[a-c][z-x]", "", "ax cy", "dx a-"),
        ("[!a]", "", "! a", "b"),
        (r"[\]\-]", "", "] -", "\\"),
        (r"a\*b.*", "a*b.", "a*b. a*b.c", "axb.c a*bc"),
        ("a[]", "a", "", "a a] a[]"),
        ("a[bc", "a", "ab", "a[bc"),
        ("a\\", "a\\", "a\\", "a"),
        ("*a*b*", "", "ab xaxbx", "ba"),
        ("*a" * 40 + "b", "", "", "a" * 200),
    ],
)
def test_pattern_matches_as_in_redis(pattern, prefix, matching, others):
    compiled = Pattern(pattern)
    assert compiled.prefix == prefix
    assert all(map(compiled.matches, matching.split()))
    assert not any(map(compiled.matches, others.split()))
    assert Pattern(escape(pattern)).prefix == pattern


def test_ttl_persist_and_expire():
    kv = FakeClient()
    cache = DynamoCache(kv, {})
    cache.set("a", 1, 60)
    cache.set("b", 2, None)
    kv.advance(10)
    assert [cache.ttl(key) for key in "abc"] == [50, None, 0]
    assert [cache.persist(key) for key in "aabc"] == [True, False, False, False]
    assert [cache.expire("a", timedelta(minutes=2)), cache.expire("c", 5)] == [True, False]
    assert (cache.ttl("a"), cache.ttl("a", version=2)) == (120, 0)
    assert cache.expire("b", 0)
    assert cache.get_many("abc") == {"a": 1}


def test_patterns_respect_the_key_prefix_and_the_version():
    kv = FakeClient()
    cache, other = (DynamoCache(kv, {"KEY_PREFIX": prefix}) for prefix in ("s:[1]*", "s:1"))
    for each in cache, other:
        each.set_many(dict.fromkeys(["page:1", "page:2:é", "user:1"], 0))
    cache.set("page:3", 0, version=2)
    cache.set("page:expired", 0, 1)
    kv.advance(2)
    assert sorted(cache.keys("page:*")) == ["page:1", "page:2:é"]
    assert sorted(cache.iter_keys("*:1", itersize=10)) == ["page:1", "user:1"]
    assert cache.keys("*", version=2) == ["page:3"]
    assert cache.delete_pattern("page:?") == 1
    assert cache.delete_pattern("page:*", prefix="s:1") == 2
    assert sorted(cache.keys("*")) == ["page:2:é", "user:1"]
    assert other.keys("*") == ["user:1"]


def test_custom_key_functions_are_reversed():
    params = {
        "KEY_FUNCTION": lambda key, prefix, version: f"{key}#{version}",
        "REVERSE_KEY_FUNCTION": lambda key: key.rpartition("#")[0],
    }
    cache = DynamoCache(FakeClient(), params)
    cache.set("page:1", 0)
    assert cache.keys("page:*") == ["page:1"]


def test_delete_pattern_invalidates_hashed_keys():
    cache, long_key = Cache(FakeClient(), "c:"), "page:" + "x" * KEY_BYTES_MAX
    cache.set_many({long_key: b"1", "page:1": b"2", "page:\ud800": b"3"}, None)
    assert sorted(cache.keys("*")) == ["page:1", "page:\ud800"]
    assert cache.delete_pattern("page:1") == 1
    assert cache.has(long_key)
    assert cache.delete_pattern("page:*") == 1
    assert not cache.has(long_key)


def test_pattern_calls_need_a_quorum():
    with Ring(nodes=3) as ring:
        kv = ring.client(via="n1", always_available=True)
        cache = DynamoCache(kv, {})
        lenient = DynamoCache(kv, {"OPTIONS": {"IGNORE_EXCEPTIONS": True}})
        cache.set("page:1", 0)
        ring.partition({"n1"}, {"n2", "n3"})
        ring.advance(10)
        for call in cache.keys, cache.delete_pattern:
            with pytest.raises(dynamo.ScanUnavailable):
                call("page:*")
        assert (lenient.keys("*"), [*lenient.iter_keys("*")]) == ([], [])
        assert lenient.delete_pattern("*") == 0
        ring.heal()
        ring.wait_converged()
        assert cache.delete_pattern("page:*") == 1


def test_key_with_siblings_is_listed_once_and_deleted():
    with Ring(nodes=3) as ring:
        sides = [DynamoCache(ring.client(via=x, always_available=True), {}) for x in ("n1", "n2")]
        ring.partition({"n1"}, {"n2", "n3"})
        ring.advance(10)
        for side, timeout in zip(sides, (9_000, None), strict=True):
            side.set("page:1", str(timeout), timeout)
            ring.advance(1)
        ring.heal()
        ring.wait_converged()
        cache = sides[0]
        assert (cache.keys("page:*"), cache.get("page:1")) == (["page:1"], "None")
        assert cache.ttl("page:1") is None
        assert (cache.delete_pattern("page:*"), cache.get("page:1")) == (1, None)


def test_lock_is_missing_and_says_why():
    cache = DynamoCache(FakeClient(), {})
    assert not hasattr(cache, "lock")
    with pytest.raises(AttributeError, match="network partition"):
        cache.lock("job")
