"""Reads protect later writes beyond the caches, and the client reports when they cannot."""

from __future__ import annotations

import asyncio
import random
import sys
import threading
import tracemalloc
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from contextvars import Context
from typing import Any

import pytest

import dynamo
import dynamo.sim
from dynamo.client.causality import context_cache
from dynamo.client.causality.archive import EVICTED_KEYS_SHARE, Archive
from dynamo.client.causality.evicted_keys import EvictedKeys
from dynamo.client.options import CONTEXT_BYTES_DEFAULT, parse_url
from dynamo.testing import FakeAsyncClient, FakeClient

pytestmark = [pytest.mark.filterwarnings("error::RuntimeWarning"), pytest.mark.thorough]

CACHED = 10
KEYS = [f"k{number}" for number in range(300)]


@pytest.fixture
def small_caches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(context_cache.SharedContexts.__init__, "__defaults__", (CACHED,))


@pytest.fixture(params=["thread", "request"])
def caller(request: pytest.FixtureRequest, small_caches: None) -> Iterator[None]:
    with dynamo.request() if request.param == "request" else nullcontext():
        yield


def write_elsewhere(kv: Any, value: str, keys: list[str] = KEYS) -> None:
    with dynamo.request():
        kv.put_many(dict.fromkeys(keys, value)).check()


def outcomes(kv: Any, keys: Any = KEYS) -> set[tuple[str, ...]]:
    with dynamo.request():
        return {tuple(sorted(kv.read(key).siblings)) for key in keys}


def test_a_job_larger_than_the_real_caches_keeps_newer_writes() -> None:
    kv, keys = FakeClient(), [f"k{number}" for number in range(context_cache.KEYS_MAX + 2000)]
    kv.get_many(keys).check()
    write_elsewhere(kv, "theirs", keys[::100])
    kv.put_many(dict.fromkeys(keys, "mine")).check()
    assert outcomes(kv, keys[::100]) == {("mine", "theirs")}


@pytest.mark.usefixtures("caller")
@pytest.mark.parametrize("read", ["get", "get_many", "scan", "session"])
def test_every_kind_of_read_protects_puts_and_deletes(read: str) -> None:
    kv = FakeClient()
    write_elsewhere(kv, "old")
    job = kv.with_session(dynamo.Session(CACHED)) if read == "session" else kv
    if read == "get_many":
        job.get_many(KEYS).check()
    else:
        list(job.scan() if read == "scan" else map(job.get, KEYS))
    kv.advance(3600)
    write_elsewhere(kv, "theirs", KEYS[:200])
    assert list(job.delete_many(KEYS[:100], raise_on_error=False).failed) == KEYS[:100]
    for value in ("draft", "mine"):
        job.put_many(dict.fromkeys(KEYS[100:], value)).check()
    assert outcomes(kv, KEYS[:100]) == {("theirs",)}
    assert outcomes(kv, KEYS[100:200]) == {("mine", "theirs")}
    assert outcomes(kv, KEYS[200:]) == {("mine",)}


@pytest.mark.usefixtures("caller")
@pytest.mark.parametrize("batch", [5, len(KEYS)])
def test_another_thread_does_not_refresh_the_contexts_of_a_job(batch: int) -> None:
    kv = FakeClient()
    with ThreadPoolExecutor(1) as other:
        for start in range(0, len(KEYS), batch):
            keys = KEYS[start : start + batch]
            kv.get_many(keys).check()
            list(other.map(lambda key: kv.modify(key, lambda _: "theirs"), keys))
    kv.put_many(dict.fromkeys(KEYS, "mine")).check()
    assert outcomes(kv) == {("mine", "theirs")}


@pytest.mark.usefixtures("caller")
def test_beyond_the_budget_a_write_is_refused_or_warns() -> None:
    with dynamo.sim.Ring(nodes=1) as ring:
        kv, other = ring.client(max_context_bytes=8192), ring.client()
        kv.get_many(KEYS).check()
        write_elsewhere(other, "theirs")
        strict, lenient = kv, kv.with_options(on_context_lost="warn")
        results = strict.put_many(dict.fromkeys(KEYS, "mine"), raise_on_error=False)
        assert {type(error) for error in results.failed.values()} == {dynamo.ContextLost}
        assert outcomes(other, results.failed) == {("theirs",)}
        assert outcomes(other, results.found) == {("mine", "theirs")}
        first, second, *_ = results.failed
        with pytest.raises(dynamo.ContextLost):
            strict.delete(first)
        strict[first] += "!"
        with pytest.warns(RuntimeWarning, match="max_context_bytes"):
            lenient[second] = "mine"
        assert (other[first], other[second]) == ("theirs!", "mine")
        strict.put_many({f"new {key}": 1 for key in KEYS}).check()


@pytest.mark.usefixtures("caller")
def test_only_reading_or_only_overwriting_needs_no_budget() -> None:
    with dynamo.sim.Ring(nodes=1) as ring:
        reader, *writers = (ring.client(max_context_bytes=1) for _ in range(3))
        for value, writer in enumerate(writers * 2):
            writer.put_many(dict.fromkeys(KEYS[:50], value)).check()
            assert reader.get_many(KEYS[:50]).found == dict.fromkeys(KEYS[:50], value)


@pytest.mark.usefixtures("caller")
def test_a_counter_update_discards_the_archived_read() -> None:
    kv = FakeClient()
    kv.get("visits")
    kv.get_many(KEYS).check()
    kv.counter("visits").increment()
    del kv["visits"]
    assert "visits" not in kv


def test_the_archive_stays_in_budget_and_reports_every_eviction() -> None:
    rng, budget = random.Random(1), 64 << 10
    puts = [(b"%d" % rng.randrange(4000), rng.randbytes(rng.randrange(90))) for _ in range(6000)]
    archive = Archive(threading.RLock())
    archive.set_budget(budget)
    tracemalloc.start()
    for key, data in puts:
        archive.put(1, key, data)
    used, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert budget / 2 < used < budget * 1.05
    for key, data in dict(puts).items():
        archived = archive.get(1, key)
        assert archived == data or (not archived and archive.was_evicted(1, key))
        assert not archive.get(2, key)


def test_an_evicted_read_is_not_replaced_by_that_of_another_thread(small_caches: None) -> None:
    kv = FakeClient(max_context_bytes=8192)
    kv["cart"] = "old"
    assert kv["cart"] == "old"
    kv.get_many(KEYS)
    write_elsewhere(kv, "theirs", ["cart"])
    with ThreadPoolExecutor(1) as other:
        other.submit(kv.get, "cart").result()
    with pytest.raises(dynamo.ContextLost):
        kv["cart"] = "mine"


@pytest.mark.parametrize("other_reads", ["during", "after"])
def test_the_archived_reads_of_an_awaited_task_count(small_caches: None, other_reads: str) -> None:
    async def job() -> set[tuple[str, ...]]:
        kv = FakeAsyncClient()

        async def write_and_read_elsewhere() -> None:
            with dynamo.request():
                await kv.put_many(dict.fromkeys(KEYS, "theirs"))
            await kv.get_many(KEYS)

        def elsewhere() -> asyncio.Task[None]:
            return asyncio.create_task(write_and_read_elsewhere(), context=Context())

        async def finish(task: asyncio.Task[None]) -> None:
            while not task.done():
                await asyncio.sleep(0)

        async def read() -> None:
            await kv.get_many(KEYS)
            if other_reads == "during":
                await finish(elsewhere())

        with dynamo.request():
            await kv.put_many(dict.fromkeys(KEYS, "old"))
        await asyncio.gather(read())
        if other_reads == "after":
            await finish(elsewhere())
        results = await kv.put_many(dict.fromkeys(KEYS, "mine"))
        return {tuple(written.siblings) for written in results.found.values()}

    assert asyncio.run(job()) == {("mine", "theirs")}


def test_puts_in_awaited_tasks_need_no_more_budget_than_their_reads(small_caches: None) -> None:
    async def job() -> None:
        kv = FakeAsyncClient(max_context_bytes=48_000)
        for key in KEYS:
            await asyncio.gather(kv.put(key, "old"))
        for key in KEYS:
            await asyncio.gather(kv.get(key))
        for key in KEYS:
            await asyncio.gather(kv.put(key, "mine"))
        assert not kv._calls.callers.shared.archive.has_evicted

    asyncio.run(job())


def test_evicted_keys_keep_the_latest_and_never_fill_up() -> None:
    """A hundredth of the default budget must remember a hundredth of ten million keys."""
    rng, budget = random.Random(1), int(CONTEXT_BYTES_DEFAULT * EVICTED_KEYS_SHARE) // 100
    evicted, digests = EvictedKeys(budget), [rng.randbytes(12) for _ in range(250_000)]
    for digest in digests:
        evicted.add(digest)
    assert all(digest in evicted for digest in digests[-100_000:])
    assert not any(digest in evicted for digest in digests[:100_000])
    assert sum(map(sys.getsizeof, evicted._slots.values())) < budget


def test_the_options_are_read_from_urls_and_checked() -> None:
    options = parse_url("dynamo://a?max_context_bytes=4096&on_context_lost=raise")
    assert (options.max_context_bytes, options.on_context_lost) == (4096, "raise")
    for query in ("max_context_bytes=0", "on_context_lost=ignore"):
        with pytest.raises(dynamo.ConfigurationError):
            parse_url(f"dynamo://a?{query}")
