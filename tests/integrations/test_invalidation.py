"""An invalidation removes a value that other clients touch or increment meanwhile."""

import pickle
import zlib
from contextlib import nullcontext, suppress
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from http import HTTPStatus
from itertools import count
from operator import methodcaller

import pytest

from dynamo import DynamoError, request
from dynamo.client.calls import clearing
from dynamo.integrations.cache import BUCKET, _is_number
from dynamo.integrations.django.cache import DynamoCache
from dynamo.integrations.flask_caching import DynamoCache as FlaskCache
from dynamo.sim import Ring
from dynamo.sim.hardware.network import Network

pytestmark = pytest.mark.thorough

OLD = 1_000
CHANGES_MAX = 2_000  # ends a test whose invalidation does not return
CHANGES = {
    "touch": lambda cache: cache.touch("hot", 600),
    "increment": lambda cache: cache.incr("hot"),
    "increment in the client": lambda cache: cache.incr("hot", 0.5),
}
INVALIDATIONS = {
    "delete_pattern": (lambda cache: cache.delete_pattern("h*"), 1),
    "clear": (lambda cache: cache.clear(), None),
    "delete": (lambda cache: cache.delete("hot"), True),
    "delete_many": (lambda cache: cache.delete_many(["hot"]), None),
}


@pytest.fixture
def ring():
    with Ring(nodes=3, partitions=1, seed=1) as ring:
        yield ring


def invalidate_hot_key(ring, change, invalidation, vias):
    """Invalidate a key through the first of `vias`, while the others change it continuously."""
    invalidating, *changing = (DynamoCache(ring.client(via=via), {}) for via in vias)
    invalidating.set("hot", OLD, 600)
    call, expected = INVALIDATIONS[invalidation]
    results = []

    def keep_changing(cache):
        for _ in range(CHANGES_MAX):
            if results:
                return
            with suppress(ValueError):  # the key is missing
                CHANGES[change](cache)

    def invalidate(_):
        ring.advance(0.03)
        results.append(call(invalidating))

    ring.run(invalidate, *(lambda _, cache=cache: keep_changing(cache) for cache in changing))
    ring.advance(0.5)
    assert (results, invalidating.get("hot")) == ([expected], None)


@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
@pytest.mark.parametrize("change", CHANGES)
def test_a_key_that_changes_continuously_is_invalidated(ring, change, conflicts):
    ring.client().bucket(BUCKET).set_properties(conflicts=conflicts)
    for invalidation in INVALIDATIONS:
        invalidate_hot_key(ring, change, invalidation, [None] * 3)


@pytest.mark.parametrize("change", CHANGES)
def test_an_invalidation_through_a_lagging_replica_catches_up(ring, change):
    first, second, third = ring.world.table.owners(0)
    ring.slow(third, network=0.01)
    for invalidation in "delete_pattern", "delete_many":
        invalidate_hot_key(ring, change, invalidation, [third, first, second])


class Compressing:
    def dumps(self, value):
        return zlib.compress(pickle.dumps(value))

    def loads(self, data):
        return pickle.loads(zlib.decompress(data))


@pytest.mark.parametrize(
    ("serializer", "old"),
    [(Compressing(), OLD), (FlaskCache.serializer, HTTPStatus.OK)],
    ids=["custom serializer", "subclass of int"],
)
def test_a_number_in_another_encoding_is_cleared_despite_an_increment(
    ring, monkeypatch, serializer, old
):
    cache, other = FlaskCache(ring.client()), FlaskCache(ring.client())
    cache.serializer = other.serializer = serializer
    cache.set("hot", old)
    invalidate = clearing.invalidate

    def increment_after_the_scan(*arguments, **options):
        assert other.inc("hot") == old + 1
        return invalidate(*arguments, **options)

    monkeypatch.setattr(clearing, "invalidate", increment_after_the_scan)
    assert (cache.clear(), cache.get("hot")) == (True, None)


@pytest.mark.parametrize("in_request", [False, True])
@pytest.mark.parametrize("backend", ["django", "flask"])
def test_an_invalidation_removes_a_value_written_since_a_read(ring, backend, in_request):
    kv = ring.client()
    if backend == "django":
        cache, other = DynamoCache(kv, {}), DynamoCache(ring.client(), {})
        calls = [call for call, _ in INVALIDATIONS.values()]
        calls += [lambda cache: cache.set("hot", 1, 0), lambda cache: cache.touch("hot", 0)]
    else:
        cache, other = FlaskCache(kv), FlaskCache(ring.client())
        calls = [methodcaller("delete", "hot"), methodcaller("delete_many", "hot")]
        calls += [methodcaller("clear")]
    for invalidate in calls:
        with request() if in_request else nullcontext():
            cache.set("hot", "old")
            assert cache.get("hot") == "old"
            assert len(list(kv.bucket(BUCKET, codec="raw").scan())) == 1  # remembers the read
            other.set("hot", "new")
            invalidate(cache)
        assert other.get("hot") is None


def test_simultaneous_invalidations_count_each_key_once(ring):
    DynamoCache(ring.client(), {}).set_many(dict.fromkeys("abcdefgh", OLD))
    counts = ring.run(*[lambda kv: DynamoCache(kv, {}).delete_pattern("*")] * 3)
    assert sum(counts) == 8


@pytest.mark.parametrize("change", ["set", "touch", "increment"])
def test_a_distant_client_clears_everything_else_while_one_key_keeps_changing(
    ring, monkeypatch, change
):
    client = ring.client()
    near, far = DynamoCache(ring.client(), {}), DynamoCache(client, {})
    near.set_many({f"key{number}": "old" for number in range(150)} | {"hot": "old"})
    if change == "increment":
        near.set("hot", OLD)
    far.get("hot")
    name, errors, done = client._driver.transport.line.name, [], []
    monkeypatch.setattr(Network, "_delay_ms", lambda _, *link: 90 if name in link else 1)
    monkeypatch.setattr(Network, "plain_delay_ms", lambda *_: -1)

    serial = count()

    def keep_changing(_):
        while not done:
            near.set("hot", [next(serial)]) if change == "set" else CHANGES[change](near)
            ring.advance(0.02)

    def clear(_):
        try:
            far.clear()
        except DynamoError as error:
            errors.append(error)
        done.append(True)

    ring.run(clear, keep_changing)
    assert (near.keys("key*"), len(errors)) == ([], change == "increment")
    assert change != "touch" or near.get("hot") is None


@pytest.mark.parametrize("protocol", [4, 5])
def test_numbers_are_recognized_without_unpickling_them(protocol):
    def is_number(value):
        return _is_number(b"\0" + pickle.dumps(value, protocol))

    assert all(map(is_number, [0, 300, -1, 1 << 70, 0.5, Decimal(1), Fraction(1, 3)]))
    assert all(map(is_number, [True, 1j, timedelta(1), HTTPStatus.OK]))
    assert not any(map(is_number, ["1", b"1", [1], {1: 1}, None]))
