"""The behaviour that `FakeClient`, a simulated ring and real nodes must share.

Each test runs against all three. `test_testing_kit` also compares their error messages.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Coroutine, Iterator
from datetime import UTC, datetime
from typing import Any, NamedTuple

import pytest

import dynamo
import dynamo.sim
from dynamo.client.watching.watcher import PAGE_KEYS
from dynamo.testing import FakeAsyncClient, FakeClient

PATIENCE_S = 30  # for something that must happen
DEVICES = {"door": "locked", "lamp": "off", "oven": "off"}

Main = Callable[[dynamo.AsyncBucket[Any]], Coroutine[Any, Any, None]]
_numbers = itertools.count()


class Backend(NamedTuple):
    """An empty bucket, a way to let time pass, and a way to run a coroutine on another bucket."""

    kv: dynamo.Bucket[Any]
    advance: Callable[[float], None]
    run_async: Callable[[Main], Any]


@pytest.fixture(scope="module")
def nodes() -> Iterator[Any]:
    with dynamo.local(nodes=3, durability="memory", partitions=8) as ring:
        yield ring


REAL = pytest.param("real", marks=[pytest.mark.net, pytest.mark.thorough])


@pytest.fixture(params=["fake", "simulated", REAL])
def backend(request: pytest.FixtureRequest) -> Iterator[Backend]:
    if request.param == "fake":
        with FakeClient() as fake:
            yield Backend(fake, fake.advance, lambda main: asyncio.run(main(FakeAsyncClient())))
    elif request.param == "simulated":
        with dynamo.sim.Ring(nodes=3, seed=1, partitions=8) as ring:
            yield Backend(ring.client(), ring.advance, lambda main: ring.run_async(main))
    else:
        nodes, options = request.getfixturevalue("nodes"), {"timeout": PATIENCE_S}

        async def run(main: Main) -> None:
            async with nodes.async_client(bucket=f"b{next(_numbers)}", **options) as kv:
                await main(kv)

        with nodes.client(bucket=f"b{next(_numbers)}", **options) as kv:
            yield Backend(kv, time.sleep, lambda main: asyncio.run(run(main)))


@pytest.fixture
def kv(backend: Backend) -> dynamo.Bucket[Any]:
    return backend.kv


@pytest.fixture
def group(kv: dynamo.Bucket[Any]) -> dynamo.Bucket[Any]:
    group = kv.group("ada")
    group.put_many(DEVICES, raise_on_error=True)
    return group


def drain(watch: dynamo.Watch[Any]) -> list[tuple[Any, Any]]:
    return [(entry.key, entry.value) for entry in iter(lambda: watch.poll(0), None)]


def change(watch: dynamo.Watch[Any]) -> tuple[Any, list[Any]]:
    entry = watch.poll(PATIENCE_S)
    assert entry is not None
    return entry.key, entry.siblings


# --- the initial state of a watch -----------------------------------------------------------------


@pytest.mark.parametrize("value", [None, "tea"])
def test_the_first_poll_of_a_key_returns_its_state(kv, value):
    if value:
        kv["cart"] = value
    watch = kv.watch("cart")
    assert not watch.initial_complete
    assert drain(watch) == [("cart", value)]
    assert watch.initial_complete


def test_the_first_polls_of_a_group_return_its_entries_in_order(group):
    assert drain(group.watch()) == list(DEVICES.items())


def test_the_initial_state_is_complete_with_its_last_entry(group):
    watch = group.watch()
    assert [(next(watch).key, watch.initial_complete) for _ in DEVICES] == [
        ("door", False),
        ("lamp", False),
        ("oven", True),
    ]
    group["fan"] = "on"
    assert (change(watch), watch.initial_complete) == (("fan", ["on"]), True)


def test_one_poll_completes_the_initial_state_of_an_empty_group(group):
    group.delete_many(DEVICES, raise_on_error=True)
    watch = group.watch()
    assert (watch.initial_complete, watch.poll(0), watch.initial_complete) == (False, None, True)


def test_polls_return_an_initial_state_of_several_pages(kv):
    group, items = kv.group("large"), {n: n for n in range(2 * PAGE_KEYS + 10)}
    group.put_many(items, raise_on_error=True)
    watch = group.watch()
    assert (drain(watch), watch.initial_complete) == (list(items.items()), True)


def test_pages_deleted_after_the_listing_do_not_end_the_initial_state(kv, monkeypatch):
    monkeypatch.setattr("dynamo.client.watching.watcher.PAGE_KEYS", 2)
    group, last = kv.group("large"), 40
    group.put_many(dict.fromkeys(range(last + 1), 0), raise_on_error=True)
    watch = group.watch()
    assert watch.poll(0).key == 0
    group.delete_many(range(2, last), raise_on_error=True)
    assert [key for key, _ in drain(watch)] == [1, last]


def test_after_skips_the_initial_state_only_if_it_is_that_version(kv):
    kv["cart"] = "tea"
    known = kv.read("cart")
    watch = kv.watch("cart", after=known)
    assert (drain(watch), watch.initial_complete) == ([], True)
    kv["cart"] = "milk"
    assert drain(kv.watch("cart", after=known.etag)) == [("cart", "milk")]


# --- changes --------------------------------------------------------------------------------------


@pytest.mark.parametrize("from_now", [False, True])
def test_puts_deletes_and_siblings_are_changes(kv, group, from_now):
    watch = group.watch(from_now=from_now)
    assert len(drain(watch)) == (0 if from_now else len(DEVICES))
    kv["lamp"] = kv.group("bob")["lamp"] = "another key"
    group["lamp"] = "off"
    assert change(watch) == ("lamp", ["off"])
    del group["door"]
    assert change(watch) == ("door", [])
    group.put("oven", "on", context=None)
    assert sorted(change(watch)[1]) == ["off", "on"]
    assert watch.poll(0.05) is None


def test_from_now_reports_what_changed_before_the_first_poll(group):
    watch = group.watch(from_now=True)
    assert watch.initial_complete
    del group["door"]
    group["fan"] = "on"
    assert sorted([change(watch), change(watch)]) == [("door", []), ("fan", ["on"])]
    assert watch.poll(0.05) is None


@pytest.mark.parametrize("key", ["door", "absent"])
def test_a_key_can_be_watched_from_now(group, key):
    watch = group.watch(key, from_now=True)
    assert watch.poll(0) is None
    group[key] = "open"
    assert change(watch) == (key, ["open"])


@pytest.mark.invariant("I19")
def test_intermediate_states_are_skipped(group):
    watch = group.watch(from_now=True)
    for level in range(5):
        group["lamp"] = level
    assert (change(watch), watch.poll(0.05)) == (("lamp", [4]), None)


@pytest.mark.parametrize("from_now", [False, True])
def test_expiry_is_a_change(backend, from_now):
    group = backend.kv.group("presence")
    group.put("ada", "online", ttl=2)
    watch = group.watch(from_now=from_now)
    drain(watch)
    backend.advance(2.1)
    assert change(watch) == ("ada", [])


def test_a_closed_watch_ends(group):
    with group.watch() as watch:
        next(watch)
    assert (watch.closed, watch.poll(0), list(watch)) == (True, None, [])
    assert not watch.initial_complete


def test_invalid_watches_are_rejected(kv, group):
    with pytest.raises(dynamo.WrongType):
        kv.watch()
    for key, options in (
        (None, {"after": "etag"}),
        (None, {"from_now": "yes"}),
        ("door", {"from_now": True, "after": "etag"}),
    ):
        with pytest.raises(dynamo.ConfigurationError):
            group.watch(key, **options)


def test_asyncio_watches(backend):
    async def main(kv: dynamo.AsyncBucket[Any]) -> None:
        group = kv.group("ada")
        await group.put_many(DEVICES, raise_on_error=True)
        watch, unstarted = group.watch(), group.watch(from_now=True)
        assert [(await watch.poll(0)).key for _ in DEVICES] == list(DEVICES)
        assert (watch.initial_complete, await watch.poll(0)) == (True, None)
        async with group.watch(from_now=True) as started:
            await group.delete("lamp")
            for each in watch, started:
                entry = await each.poll(PATIENCE_S)
                assert (entry.key, entry.exists) == ("lamp", False)
        for wait in lambda: unstarted.poll(0), lambda: anext(unstarted):
            with pytest.raises(dynamo.ConfigurationError, match="async with"):
                await wait()

    backend.run_async(main)


# --- other calls ----------------------------------------------------------------------------------


def test_put_get_and_delete(kv):
    kv["k"] = {"items": [1, 2]}
    assert (kv["k"], "k" in kv, kv.get("absent", 0)) == ({"items": [1, 2]}, True, 0)
    assert (kv.setdefault("k", 1), kv.pop("k"), kv.pop("k", 0)) == ({"items": [1, 2]},) * 2 + (0,)
    with pytest.raises(dynamo.KeyMissing):
        kv["k"]


def test_siblings_conflict_until_they_are_resolved(kv):
    for value in "ab":
        kv.put("k", value, context=None)
    with pytest.raises(dynamo.ConflictError) as raised:
        kv.get("k")
    assert sorted(raised.value.siblings) == ["a", "b"]
    raised.value.resolve("c")
    assert kv.modify("k", str.upper) == kv["k"] == "C"


def test_conditional_writes(kv):
    assert [kv.add("k", 1), kv.add("k", 2)] == [True, False]
    entry = kv.read("k")
    kv.put("k", 3, if_match=entry)
    with pytest.raises(dynamo.PreconditionFailed):
        kv.delete("k", if_match=entry.etag)
    with pytest.raises(dynamo.BadContext):
        kv.put("other", 4, context=entry.context)
    assert (kv["k"], kv.get("other")) == (3, None)


def test_expiry(backend):
    kv = backend.kv
    kv.put_many({"kept": 1, "brief": 1}, ttl=600, raise_on_error=True)
    kv.modify("kept", lambda n: n + 1)
    assert 0 < kv.ttl("kept") <= 600
    assert [kv.touch("kept", None), kv.touch("brief", 0.1), kv.touch("absent", 1)] == [1, 1, 0]
    backend.advance(0.3)
    assert (kv.ttl("kept"), kv.get("brief")) == (None, None)


def test_batches_scans_and_delete_all(kv):
    kv.put_many({"a:1": 1, "a:2": 2, "b:1": 3}, raise_on_error=True)
    results = kv.get_many(["a:1", "absent"])
    assert (results.found, results.missing, results.failed) == ({"a:1": 1}, ["absent"], {})
    assert sorted(entry.key for entry in kv.scan("a:")) == ["a:1", "a:2"]
    assert kv.delete_all("a:") == 2
    assert [entry.key for entry in kv.scan()] == ["b:1"]


def test_ranges(kv):
    group, day = kv.group("orders"), datetime(2025, 1, 1, tzinfo=UTC)
    group.put_many(dict.fromkeys((10, -1, 2, 3), 0), raise_on_error=True)
    del group[3]
    assert [entry.key for entry in group.range()] == [-1, 2, 10]
    assert [entry.key for entry in group.range(0, 10)] == [2]
    assert [entry.key for entry in group.range(reverse=True, after=10, limit=1)] == [2]
    kv.group("days")[day] = 1
    assert [(entry.group, entry.key) for entry in kv.scan("days")] == [("days", day)]


def test_crdts(kv):
    kv.counter("n").increment(3)
    kv.counter("n").decrement()
    kv.set("tags").add("a", "b")
    kv.set("tags").discard("a")
    with kv.map("user") as user:
        user.register("name").set("Ada")
        user.flag("admin").enable()
    assert (kv.counter("n").value, kv.set("tags").value) == (2, {"b"})
    assert kv.map("user").value == {"name": "Ada", "admin": True}
    with pytest.raises(dynamo.WrongType):
        kv.set("n").add("a")


def test_last_write_wins(backend):
    kv = backend.kv
    assert kv.set_properties(conflicts="newest").conflicts == "newest"
    backend.advance(2)  # until every node knows the property
    for value in "ab":
        kv.put("k", value, context=None)
        backend.advance(0.01)
    assert kv.read("k").siblings == ["b"]


def test_a_session_continues_from_its_token(kv):
    session = dynamo.Session()
    kv.with_session(session).put("k", 1, w=1)
    resumed = kv.with_session(dynamo.Session.from_token(session.to_token()))
    assert resumed.get("k", r=1) == 1
    resumed["k"] = 2
    assert resumed.read("k").siblings == [2]
