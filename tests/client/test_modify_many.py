"""`modify_many` follows the rules of `modify` and of the other bulk calls."""

import asyncio

import pytest

import dynamo
from dynamo.sim import Ring
from dynamo.testing import FakeAsyncClient, FakeClient


def test_each_key_has_its_own_outcome():
    kv = FakeClient()
    kv.put_many({"a": 1, "text": "x", "raced": 1}, ttl=60)
    kv.conflict("siblings", 1, 2)
    kv.overtake("raced", 10)
    keys, done = ["a", b"a", "text", "absent", "siblings", "raced"], []
    with pytest.raises(dynamo.BatchError) as raised:
        kv.modify_many(iter(keys), lambda n: n + 1, must_exist=True, progress=done.append)
    results = raised.value.results
    assert (sorted(results.found.values()), results.missing, done) == ([2, 11], ["absent"], [5])
    failed = {key: type(error) for key, error in results.failed.items()}
    assert failed == {"text": TypeError, "siblings": dynamo.ConflictError}
    assert (kv["a"], kv.get("absent"), 0 < kv.ttl("a") <= 60) == (2, None, True)


def test_a_default_is_not_shared_between_keys():
    def append(items):
        items.append(1)
        return items

    kv = FakeAsyncClient()
    assert asyncio.run(kv.modify_many(["a", "b"], append, [])).found == {"a": [1], "b": [1]}


@pytest.mark.parametrize(
    "call",
    [
        lambda kv: kv.modify_many("ab", abs),
        lambda kv: kv.modify_many(["a", ""], abs, 0),
        lambda kv: kv.modify_many(["a"], 7),
        lambda kv: kv.modify_many(["a"], abs, 0, must_exist=True),
        lambda kv: kv.modify_many(["a"], abs, 0, w="some"),
    ],
)
def test_an_invalid_argument_sends_nothing(call):
    kv = FakeClient()
    with pytest.raises(dynamo.DynamoError) as raised:
        call(kv)
    assert not isinstance(raised.value, dynamo.BatchError)
    assert kv.calls == []


@pytest.mark.thorough
def test_concurrent_calls_lose_no_update_and_overlap_their_requests():
    keys = [f"k{number}" for number in range(200)]
    with Ring(nodes=3) as ring:
        kv = ring.client(timeout=10)
        began = ring.now
        kv.modify("one", lambda n: n + 1, 0)
        single = ring.now - began
        kv.modify_many(keys, lambda n: n + 1, 0)
        assert ring.now - began < len(keys) * single / 10

        ring.run(*[lambda worker: worker.modify_many(keys, lambda n: n + 1)] * 3, timeout=10)
        assert kv.get_many(keys).found == dict.fromkeys(keys, 4)
        # A function that fails must release its key for the client's next call.
        assert len(kv.modify_many(keys, lambda n: 1 / 0, raise_on_error=False).failed) == len(keys)
        assert kv.modify(keys[0], lambda n: n + 1, timeout=0.5) == 5
