"""Batches, multi-key calls and dict-style methods, in the blocking and asyncio clients."""

from __future__ import annotations

import asyncio
import copy
import pickle
from typing import Any

import pytest

import dynamo
import dynamo.client.calls.changes
import dynamo.sim
from dynamo.client.calls.batch import PROGRESS_KEYS
from dynamo.core.values.crdt import ADD
from dynamo.testing import FakeAsyncClient, FakeClient


def test_batch_sends_its_changes_when_the_block_exits() -> None:
    kv = FakeClient()
    kv["old"] = 1
    with kv.batch() as changes:
        changes.put("a", 1)
        changes.put("a", 2)  # the last change to a key wins
        changes.put("b", 3, ttl=60)
        changes.delete("old")
        assert "a" not in kv
    assert (kv.get("a"), kv.get("b"), kv.get("old")) == (2, 3, None)
    assert sorted(changes.results.found) == ["a", "b", "old"]


def test_batch_stores_a_value_as_it_was_when_it_was_put() -> None:
    kv, row = FakeClient(), {}
    with kv.batch() as changes:
        for key in "ab":
            row["name"] = key
            changes.put(key, row)
    assert (kv["a"], kv["b"]) == ({"name": "a"}, {"name": "b"})


def test_batch_reports_failed_changes_and_applies_the_rest() -> None:
    kv = FakeClient()
    kv.fail("bad", dynamo.DiskFull, times=9)
    changes = kv.batch()
    changes.put("good", 1)
    changes.put("bad", 1)
    changes.put("worse", object())
    with pytest.raises(dynamo.BatchError) as caught, changes:
        pass
    assert list(caught.value.failed) == ["worse", "bad"]
    assert list(caught.value.results.found) == ["good"]
    assert kv["good"] == 1


def test_batch_sends_nothing_if_the_block_raises() -> None:
    kv = FakeClient()
    changes = kv.batch()
    changes.put("a", 1)
    with pytest.raises(ZeroDivisionError), changes:
        _ = 1 // 0
    assert kv.get("a") is None


def test_batch_rejects_a_change_after_its_block() -> None:
    with FakeClient().batch() as changes:
        changes.put("a", 1)
    with pytest.raises(dynamo.ConfigurationError):
        changes.put("b", 2)
    with changes:
        changes.delete("c")
    assert "c" in changes.results.found


def test_batch_rejects_an_invalid_key_immediately() -> None:
    with pytest.raises(dynamo.KeyInvalid), FakeClient().batch() as changes:
        changes.put("", 1)


def test_multi_key_calls_report_progress() -> None:
    kv, heard = FakeClient(), list[int]()
    keys = [f"k{i}" for i in range(2 * PROGRESS_KEYS + 1)]
    kv.put_many(dict.fromkeys(keys, 1), progress=heard.append)
    assert heard == [PROGRESS_KEYS, 2 * PROGRESS_KEYS, 2 * PROGRESS_KEYS + 1]
    assert len(kv.delete_many(keys[1:], progress=heard.append).found) == len(keys) - 1
    assert kv.get_many(keys, progress=heard.append).found == {"k0": 1}
    with pytest.raises(dynamo.WrongType, match="use delete"):
        kv.delete_many("k0")


def test_pop_removes_what_it_returns() -> None:
    kv = FakeClient()
    kv["a"] = None
    assert kv.pop("a") is None
    assert "a" not in kv
    assert kv.pop("a", 7) == 7
    with pytest.raises(KeyError):
        kv.pop("a")


def test_setdefault_keeps_an_existing_value() -> None:
    kv = FakeClient()
    assert kv.setdefault("a", 1) == 1
    assert kv.setdefault("a", 2) == 1
    kv.conflict("both", [1], [2])
    with pytest.raises(dynamo.ConflictError):
        kv.setdefault("both", [3])


def test_asyncio_client_has_batch_pop_and_setdefault() -> None:
    async def use() -> None:
        async with FakeAsyncClient() as kv:
            async with kv.batch() as changes:
                changes.put("a", 1)
                changes.put("b", 2)
            assert await kv.pop("a") == 1
            assert await kv.setdefault("b", 3) == 2
            assert (await kv.delete_many(["b"])).failed == {}
            assert await kv.get("b") is None

    asyncio.run(use())


def test_set_with_an_unhashable_element_raises_codec_error() -> None:
    """Only a client in another language could write such an element."""
    kv = FakeClient()
    element = dynamo.client.calls.changes.PLAIN.encode("", {"a": 1})
    kv.set("odd")._wire.put([[[], ADD, element]])
    with pytest.raises(dynamo.CodecError, match="not hashable"):
        _ = kv.set("odd").value


BULK_CALLS = {
    "get_many": lambda kv, **options: kv.get_many(["good", "bad"], **options),
    "put_many": lambda kv, **options: kv.put_many({"good": 1, "bad": 2}, **options),
    "delete_many": lambda kv, **options: kv.delete_many(["good", "bad"], **options),
}


def run_with_a_failing_key(call: Any, is_async: bool, **options: Any) -> Any:
    async def run() -> Any:
        async with FakeAsyncClient() as kv:
            await kv.put("good", 1)
            kv.fail("bad", dynamo.DiskFull, times=None)
            return await call(kv, **options)

    if is_async:
        return asyncio.run(run())
    kv = FakeClient()
    kv["good"] = 1
    kv.fail("bad", dynamo.DiskFull, times=None)
    return call(kv, **options)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("options", [{}, {"raise_on_error": True}])
@pytest.mark.parametrize("name", BULK_CALLS)
def test_bulk_call_raises_with_its_partial_results(name: str, options: Any, is_async: bool) -> None:
    with pytest.raises(dynamo.BatchError) as caught:
        run_with_a_failing_key(BULK_CALLS[name], is_async, **options)
    error = caught.value
    part = error.subgroup(dynamo.DiskFull)
    for each in error, copy.copy(error), pickle.loads(pickle.dumps(error)), part:
        assert list(each.results.found) == ["good"]
        assert type(each.results.failed["bad"]) is type(each.failed["bad"]) is dynamo.DiskFull
    assert str(dynamo.BatchError(*error.args)) == str(error)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("name", BULK_CALLS)
def test_bulk_call_returns_its_failures_on_request(name: str, is_async: bool) -> None:
    results = run_with_a_failing_key(BULK_CALLS[name], is_async, raise_on_error=False)
    assert (list(results.found), list(results.failed)) == (["good"], ["bad"])
    with pytest.raises(dynamo.BatchError) as caught:
        results.check()
    assert caught.value.results is results


def test_get_many_raises_for_siblings_unless_they_are_merged() -> None:
    kv = FakeClient()
    kv["one"] = 1
    kv.conflict("both", 2, 3)
    with pytest.raises(dynamo.BatchError) as caught:
        kv.get_many(["one", "both", "none"])
    results = caught.value.results
    assert (results.found, results.missing) == ({"one": 1}, ["none"])
    assert type(results.failed["both"]) is dynamo.ConflictError
    assert kv.get_many(["one", "both"], merge=max).found == {"one": 1, "both": 3}


@pytest.mark.parametrize("options", [{}, {"raise_on_error": False}])
def test_put_many_sends_nothing_if_a_key_or_value_is_invalid(options: Any) -> None:
    kv = FakeClient()
    with pytest.raises(dynamo.CodecError):
        kv.put_many({"a": 1, "b": object()}, **options)
    with pytest.raises(dynamo.KeyInvalid):
        kv.put_many({"a": 1, "": 2}, **options)
    assert "a" not in kv
