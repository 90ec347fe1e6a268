"""Batches, multi-key calls and dict-style methods, in the blocking and asyncio clients."""

from __future__ import annotations

import asyncio
import copy
import gc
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
    assert kv["good"] == 1


def test_batch_sends_nothing_if_the_block_raises() -> None:
    kv = FakeClient()
    changes = kv.batch()
    changes.put("a", 1)
    with pytest.raises(ZeroDivisionError), changes:
        _ = 1 // 0
    assert kv.get("a") is None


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


def test_unchecked_batch_failures_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    kv = FakeClient()
    kv.fail("bad", dynamo.DiskFull, times=None)
    items = {"good": 1, "bad": 2}

    def logged() -> list[str]:
        gc.collect()
        lines = [f"{each.name} {each.levelname} {each.getMessage()}" for each in caplog.records]
        caplog.clear()
        return lines

    kv.put_many(items)
    (line,) = logged()
    assert line.startswith("dynamo.client ERROR 1 of 2 keys failed, the first with: write to 'bad'")
    assert f"{__file__}:" in line
    assert kv.get_many(items).found == {"good": 1}  # using only `found` does not count as checking
    assert len(logged()) == 1

    async def story() -> None:
        async with FakeAsyncClient() as other:
            other.fail("bad", dynamo.DiskFull, times=None)
            await other.delete_many(items)

    asyncio.run(story())
    assert len(logged()) == 1
    pickle.loads(pickle.dumps(kv.put_many(items)))  # the unpickled copy is never checked
    assert len(logged()) == 1


def checked(results: dynamo.Results) -> None:
    with pytest.raises(dynamo.BatchError):
        results.check()


@pytest.mark.parametrize(
    "look",
    [
        lambda results: results.failed,
        repr,
        checked,
        pickle.dumps,
        lambda results: copy.copy(results).failed,
    ],
)
def test_checked_batch_failures_are_not_logged(look: Any, caplog: pytest.LogCaptureFixture) -> None:
    kv = FakeClient()
    kv.fail("bad", dynamo.DiskFull, times=None)
    look(kv.put_many({"good": 1, "bad": 2}))
    kv.put_many({"good": 1})
    with pytest.raises(dynamo.BatchError):
        kv.put_many({"bad": 2}, raise_on_error=True)
    with pytest.raises(dynamo.BatchError), kv.batch() as changes:
        changes.put("bad", 1)
    del changes
    gc.collect()
    assert caplog.records == []


def test_a_scan_that_meets_failures_does_not_log_them(caplog: pytest.LogCaptureFixture) -> None:
    with dynamo.sim.Ring(nodes=5) as ring:
        kv = ring.client()
        kv.put_many({f"k{i}": i for i in range(50)}).check()
        ring.wait_converged()
        ring.partition({"n1"}, {"n2", "n3", "n4", "n5"})
        assert len(list(kv.scan())) == 50
        gc.collect()
    assert [each for each in caplog.records if each.levelname == "ERROR"] == []
