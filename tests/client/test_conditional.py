"""Conditional writes, expiry calls and delete_all, on fake, simulated and real rings."""

from __future__ import annotations

import asyncio
import multiprocessing
import pickle
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

import dynamo
from dynamo.sim.harness.ring import Ring
from dynamo.testing import FakeAsyncClient, FakeClient

MINUTE = timedelta(minutes=1)
RACERS, ROUNDS = 16, 20


@pytest.fixture(params=["fake", "simulated"])
def clock(request: pytest.FixtureRequest) -> Iterator[Any]:
    with FakeClient() if request.param == "fake" else Ring(nodes=3, seed=1) as made:
        yield made


@pytest.fixture(params=["siblings", "newest"])
def kv(request: pytest.FixtureRequest, clock: Any) -> Any:
    bucket = (clock.client() if isinstance(clock, Ring) else clock).bucket("b")
    bucket.set_properties(conflicts=request.param)
    return bucket


def other(kv: Any) -> Any:
    """Return a view that shares no read contexts with `kv`."""
    return kv.with_session(dynamo.Session())


def test_add_stores_over_absent_deleted_and_expired_keys_only(kv: Any, clock: Any) -> None:
    assert kv.add("k", None) is True
    assert kv.add("k", 2) is False
    kv.delete("k")
    assert kv.add("k", 3, timedelta(seconds=1))
    clock.advance(timedelta(seconds=2))
    assert kv.add("k", 4)
    assert (kv["k"], kv.ttl("k")) == (4, None)


def test_add_touch_and_ttl_do_not_count_as_reads(kv: Any) -> None:
    assert kv.add("k", 1)
    assert not kv.add("k", 1)
    assert kv.touch("k", 60)
    assert kv.ttl("k")
    other(kv)["k"] = 2
    kv["k"] = 3
    assert kv["k"] == 3


@pytest.mark.invariant("I17")
@pytest.mark.parametrize("change", ["put", "same value", "delete", "expire"])
def test_if_match_fails_after_any_change(kv: Any, clock: Any, change: str) -> None:
    kv.put("k", 1, ttl=1)
    entry = kv.read("k")
    {
        "put": partial(kv.put, "k", 2),
        "same value": partial(kv.put, "k", 1),
        "delete": partial(kv.delete, "k"),
        "expire": partial(clock.advance, 2),
    }[change]()
    current = kv.read("k")
    for call in (partial(kv.put, "k", 9), partial(kv.delete, "k")):
        with pytest.raises(dynamo.PreconditionFailed) as caught:
            call(if_match=entry)
        assert (caught.value.key, caught.value.maybe_applied) == ("k", False)
    kv.put("k", 3, if_match=current.etag)
    assert kv["k"] == 3
    kv.delete("k", if_match=pickle.loads(pickle.dumps(kv.read("k"))))
    assert "k" not in kv


@pytest.mark.parametrize("change", ["put", "same value", "delete", "touch", "expire"])
def test_the_result_of_a_write_matches_until_any_change(kv: Any, clock: Any, change: str) -> None:
    group = kv.group("g")
    written = group.put(7, 0)
    written = group.put(7, 0, if_match=group.delete(7, if_match=written))
    written = other(group).put(7, 1, ttl=1, if_match=pickle.loads(pickle.dumps(written)))
    assert written.etag == group.read(7).etag
    {
        "put": partial(group.put, 7, 2),
        "same value": partial(group.put, 7, 1),
        "delete": partial(group.delete, 7),
        "touch": partial(group.touch, 7, 60),
        "expire": partial(clock.advance, 2),
    }[change]()
    for match in (written, written.etag):
        with pytest.raises(dynamo.PreconditionFailed):
            group.put(7, 9, if_match=match)


def test_a_write_that_left_or_merged_siblings_matches_nothing() -> None:
    kv = FakeClient()
    kv["k"] = 1
    beside = kv.put("k", 2, context=None)
    merged = other(kv).bucket("default", merge=sum).put("k", 4)
    for match in (beside, beside.etag, merged, merged.etag):
        with pytest.raises(dynamo.PreconditionFailed):
            kv.put("k", 0, if_match=match)
    assert kv.read("k").siblings == [7]


def test_a_write_that_lost_under_last_write_wins_matches_nothing() -> None:
    with Ring(nodes=3, partitions=1) as ring:
        kv = ring.client(via="n1")
        kv.set_properties(conflicts="newest")
        ring.partition(["n3"])
        lost = ring.client(via="n3", w=1).put("k", "older")
        ring.advance(0.01)
        won = kv.put("k", "newer")
        ring.heal()
        ring.wait_converged()
        with pytest.raises(dynamo.PreconditionFailed):
            kv.put("k", "unseen", if_match=lost)
        assert kv.read("k").siblings == ["newer"]
        assert lost.etag != won.etag


def test_invalid_arguments_change_nothing() -> None:
    kv: Any = FakeClient()
    kv["k"] = 1
    entry = kv.read("k")
    for error, call in [
        (dynamo.BadContext, partial(kv.put, "k", 2, if_match=kv.read("another"))),
        (dynamo.BadContext, partial(kv.put, "k", 2, if_match=kv.put("another", 1))),
        (dynamo.WrongType, partial(kv.put, "k", 2, if_match=entry.context)),
        (dynamo.PreconditionFailed, partial(kv.delete, "k", if_match="")),
        (dynamo.ConfigurationError, partial(kv.put, "k", 2, if_match=entry, context=None)),
        (dynamo.ConfigurationError, partial(kv.touch, "k", 0)),
        (dynamo.ConfigurationError, partial(kv.touch, "k", -MINUTE)),
        (dynamo.ConfigurationError, partial(kv.delete_all, rate=0)),
        (dynamo.ConfigurationError, partial(kv.delete_all, progress=True)),
        (dynamo.WrongType, partial(kv.delete_all, None)),
    ]:
        with pytest.raises(error):
            call()
    with pytest.raises(TypeError, match="delete_all"):
        kv.clear()
    assert kv.read("k").etag == entry.etag


def test_a_timed_out_add_has_an_unknown_outcome() -> None:
    kv = FakeClient()
    kv.time_out("k", op="put", applied=True)
    with pytest.raises(dynamo.QuorumTimeout) as caught:
        kv.add("k", 1)
    assert caught.value.maybe_applied


def test_touch_sets_and_removes_the_expiry(kv: Any, clock: Any) -> None:
    kv.set_properties(ttl=timedelta(seconds=1))
    assert kv.touch("k", 5) is False
    kv["k"] = "v"
    assert kv.touch("k", MINUTE) is True
    clock.advance(2)
    assert kv.ttl("k") == pytest.approx(58, abs=0.2)
    entry = pickle.loads(pickle.dumps(kv.read("k")))
    assert entry.expires_at == pytest.approx(entry.stamps[0] + 60, abs=0.01)
    assert next(kv.scan()).expires_at == entry.expires_at
    assert kv.touch("k", None)
    assert (kv["k"], kv.ttl("k"), kv.read("k").expires_at) == ("v", None, None)
    assert kv.touch("k", 1)
    clock.advance(2)
    assert not kv.touch("k", 5)
    with pytest.raises(dynamo.KeyMissing):
        kv.ttl("k")


def test_touch_keeps_a_crdt(kv: Any) -> None:
    kv.counter("c").increment(2)
    assert kv.touch("c", MINUTE)
    kv.counter("c").increment()
    assert kv.ttl("c") == pytest.approx(60, abs=0.5)
    assert kv.touch("c", None)
    assert (kv.counter("c").value, kv.ttl("c")) == (3, None)


def test_touch_neither_hides_another_write_nor_conflicts_with_the_callers_own() -> None:
    kv = FakeClient()
    kv["k"] = 1
    value = kv["k"]
    kv.touch("k", 60)
    kv["k"] = value + 1
    assert kv["k"] == 2
    kv.overtake("k", 7)
    kv.touch("k", 60)
    kv["k"] = 3
    assert sorted(kv.read("k").siblings) == [3, 7]
    with pytest.raises(dynamo.ConflictError):
        kv.touch("k", 60)
    assert kv.bucket("default", merge=max).touch("k", 60)
    assert (sorted(kv.read("k").siblings), round(kv.ttl("k"))) == ([3, 7], 60)


def test_delete_all_is_paced_and_limited_to_its_prefix(kv: Any, clock: Any) -> None:
    kv.put_many({f"a{n}": n for n in range(8)} | {"b": 1})
    kv.bucket("b", codec="pickle")["a-pickled"] = range(3)
    kv.counter("a-counter").increment()
    kv.bucket("bb")["a1"] = 1
    counts: list[int] = []
    began = clock.now
    assert kv.delete_all("a", rate=5, progress=counts.append) == 10
    assert clock.now - began >= 1.79
    assert counts == list(range(1, 11))
    assert [entry.key for entry in kv.scan()] == ["b"]
    assert kv.bucket("bb")["a1"] == 1


@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
@pytest.mark.parametrize("context", [dynamo.AUTO, None])
@pytest.mark.parametrize("value", ["new", "old"])
def test_a_write_after_the_scan_survives_delete_all(
    conflicts: str, context: Any, value: str
) -> None:
    kv = FakeClient()
    kv.set_properties(conflicts=conflicts)
    kv.put_many({"a": "old", "b": "old"})
    pending = [[entry.key for entry in kv.scan()][-1]]

    def write(_: int) -> None:
        if pending:
            other(kv).put(pending.pop(), value, context=context)

    assert kv.delete_all(rate=1, progress=write) == 1
    assert [entry.siblings for entry in kv.scan()] == [[value]]


@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
@pytest.mark.parametrize("later", ["put", "blind put", "touch"])
def test_a_later_write_across_a_network_partition_survives_delete_all(
    conflicts: str, later: str
) -> None:
    with Ring(nodes=3, partitions=1) as ring:
        kv, isolated = ring.client(via="n1"), ring.client(via="n3", r=1, w=1)
        kv.set_properties(conflicts=conflicts)
        kv.put_many({"a": "old", "b": "old"}, w="all").check()
        pending = [[entry.key for entry in kv.scan()][-1]]
        ring.advance(5)

        def write(_: int) -> None:
            if pending:
                ring.partition(["n3"])
                if later == "touch":
                    isolated.touch(pending.pop(), 600)
                else:
                    isolated.put(
                        pending.pop(), "new", context=dynamo.AUTO if later == "put" else None
                    )

        kv.delete_all(rate=1, progress=write)
        assert list(kv.scan(r=2, partial=True)) == []
        ring.heal()
        ring.wait_converged()
        assert [entry.siblings for entry in kv.scan()] == ([] if later == "touch" else [["new"]])


def test_delete_all_reports_the_time_of_the_delete_with_last_write_wins() -> None:
    with Ring(nodes=1, partitions=1) as ring:
        kv = ring.client()
        kv.set_properties(conflicts="newest")
        kv["k"] = 1
        written_ms = kv.read("k").stamps[0] * 1000
        ring.advance(20)
        assert kv.delete_all() == 1
        deleted = ring.world.hosts["n1"].node.components.tombstone_gc.view()
        assert deleted["since_wall_ms"] - written_ms == pytest.approx(20_000, abs=500)


def test_delete_all_retries_and_can_be_repeated_after_an_error() -> None:
    kv = FakeClient()
    kv.put_many({"a": 1, "b": 2})
    kv.time_out("a", op="delete", applied=True)
    kv.fail("b", dynamo.QuorumUnavailable, op="delete", times=None)
    with pytest.raises(dynamo.QuorumUnavailable) as caught:
        kv.delete_all()
    assert caught.value.maybe_applied
    kv.reset()
    assert kv.delete_all() == 1


async def use_every_call(kv: Any) -> None:
    assert sum(await asyncio.gather(*(kv.add("k", n) for n in range(RACERS)))) == 1
    assert await kv.touch("k", MINUTE, timeout=MINUTE)
    assert 0 < await kv.ttl("k") <= 60
    entry = await kv.read("k")
    await kv.put("k", 3, if_match=await kv.put("k", 2, if_match=entry))
    with pytest.raises(dynamo.PreconditionFailed):
        await kv.delete("k", if_match=entry)
    await kv.put_many({f"k{n}": n for n in range(300)})
    assert await kv.delete_all("k") == 301
    with pytest.raises(AttributeError, match="delete_all"):
        kv.clear()
    await kv.aclose()


def test_the_asyncio_client_has_the_same_calls() -> None:
    asyncio.run(use_every_call(FakeAsyncClient()))


def racer(url: str, barrier: Any, wins: Any) -> None:
    won = []
    with dynamo.connect(url, timeout=MINUTE) as kv:
        for number in range(ROUNDS):
            key = f"race{number}"
            barrier.wait(60)
            added = kv.add(key, 0)
            barrier.wait(60)
            entry = kv.read(key)
            barrier.wait(60)
            try:
                won += [added, bool(kv.put(key, 0, if_match=entry))]
            except dynamo.PreconditionFailed:
                won += [added, False]
    wins.put(won)


@pytest.mark.net
@pytest.mark.thorough
def test_exactly_one_of_sixteen_processes_wins() -> None:
    spawn = multiprocessing.get_context("forkserver")
    spawn.set_forkserver_preload([__name__, "dynamo.client.api.blocking"])
    barrier, wins = spawn.Barrier(RACERS), spawn.Queue()
    with dynamo.local(nodes=3) as ring:
        args = ring.url, barrier, wins
        racers = [spawn.Process(target=racer, args=args, daemon=True) for _ in range(RACERS)]
        for process in racers:
            process.start()
        results = [wins.get(timeout=120) for _ in racers]
        for process in racers:
            process.join()
        assert [sum(race) for race in zip(*results, strict=True)] == [1] * 2 * ROUNDS
        asyncio.run(use_every_call(dynamo.connect_async(ring.url, timeout=10)))
