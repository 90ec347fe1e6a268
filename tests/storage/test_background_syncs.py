"""Both engines sync in a thread while syncs are slow, and stop when such a sync fails."""

from __future__ import annotations

import errno
import select
import threading
import time
from collections.abc import Callable, Iterator

import pytest

import dynamo
from dynamo.core.base.spaces import IDS, META, OBJECTS
from dynamo.embedded.pidfile import until
from dynamo.storage import StoreFailed, log_sync, open_store
from dynamo.storage.disk_store import DiskStore
from dynamo.storage.log_sync import SLOW_SYNCS, LogSyncer
from dynamo.storage.thread_pool import THREADS_MAX
from tests.nemesis.machines import NemesisProcessRing, preloaded
from tests.support.plugins.engines import ENGINES


@pytest.fixture
def store(engine, tmp_path, monkeypatch) -> Iterator[DiskStore]:
    """A store whose syncs count as slow."""
    monkeypatch.setattr(log_sync, "SLOW_S", -1.0)
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    store.allow_background_syncs()
    for number in range(SLOW_SYNCS):
        assert not store.slow_syncs
        store.put(OBJECTS, b"old", b"%d" % number)
        store.commit()
    assert store.slow_syncs
    yield store
    store.close(clean=False)


def begin_sync(store: DiskStore, before: Callable[[], object] = lambda: None) -> None:
    """Write a row, and begin a sync that calls `before` first."""
    store.put(OBJECTS, b"new", b"1")
    assert store.defer() == [b"new"]
    real = store._log_sync()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "_log_sync", lambda: lambda: (before(), real()))
        store.begin_sync()


def await_signal(store: DiskStore) -> None:
    assert select.select([store._syncer.descriptor], [], [], 30)[0]
    store._syncer.clear_signal()


def fail() -> None:
    raise OSError(errno.EIO, "Input/output error")


def test_store_reads_and_writes_during_a_sync(store):
    may_end = threading.Event()
    begin_sync(store, lambda: may_end.wait(30))
    store.put(OBJECTS, b"later", b"2")
    store.write()
    store.delete(IDS, b"id")
    assert store.defer() == [b"later", b"id"]
    assert [key for key, _ in store.scan(OBJECTS)] == [b"later", b"new", b"old"]
    assert store.finish_sync() is None
    may_end.set()
    await_signal(store)
    assert store.finish_sync() is not None


def test_metadata_and_range_deletes_are_not_deferred(store):
    for change in (lambda: store.put(META, b"x", b""), lambda: store.delete_range(IDS, b"", None)):
        change()
        store.write()
        store.put(OBJECTS, b"new", b"1")
        assert store.defer() is None
        store.commit()
        assert store.defer() == []


def test_one_fast_sync_returns_to_inline_commits(store, monkeypatch):
    monkeypatch.setattr(log_sync, "SLOW_S", 60.0)
    begin_sync(store)
    await_signal(store)
    store.finish_sync()
    assert not store.slow_syncs


@pytest.mark.parametrize("call", ["finish_sync", "commit", "close", "checkpoint"])
def test_failed_sync_stops_the_store_whichever_call_finds_it(store, tmp_path, call):
    begin_sync(store, fail)
    await_signal(store)
    with pytest.raises(StoreFailed, match=r"a sync failed .*Input/output error"):
        getattr(store, call)(*[tmp_path / "copy"] * (call == "checkpoint"))
    with pytest.raises(StoreFailed):
        store.get(OBJECTS, b"old")


def test_commit_waits_for_the_running_sync(store):
    ended = []
    begin_sync(store, lambda: ended.append(time.sleep(0.05)))
    store.commit()
    assert ended


def test_closing_ends_the_thread():
    syncer, threads = LogSyncer(), []
    syncer.begin(lambda: threads.append(threading.current_thread()))
    syncer.close()
    assert [thread.is_alive() for thread in threads] == [False]


def test_sync_is_not_queued_behind_reads(store):
    may_end = threading.Event()
    for _ in range(THREADS_MAX):
        store.readers.submit(lambda: may_end.wait(60), lambda _: None)
    try:
        begin_sync(store)
        await_signal(store)
        assert store.finish_sync() is not None
    finally:
        may_end.set()


def test_sync_runs_even_if_no_thread_can_start(store, monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    begin_sync(store)
    await_signal(store)
    assert store.finish_sync() is not None


@pytest.mark.net
@pytest.mark.thorough
@pytest.mark.parametrize("kind", ENGINES)
def test_real_node_exits_without_acknowledging_when_a_background_sync_fails(kind, tmp_path):
    with preloaded(tmp_path) as has_shim:
        if not has_shim:
            pytest.skip("needs a C compiler")
        with (
            NemesisProcessRing(1, tmp_path / "ring", kind, sync_ms=3) as ring,
            ring.client(tries=1) as kv,
        ):
            for number in range(3 * SLOW_SYNCS):
                kv[f"k{number}"] = number
            status = ring._transport.status(ring._addresses(["n1"]), "status", 5.0)["n1"]
            assert status["stats"]["background_syncs"] > 0
            ring.shim("n1", sync_errno=errno.EIO)
            with pytest.raises(dynamo.DynamoError):
                kv["lost"] = 1
            assert until(lambda: not ring.process("n1").running, 30)
            ring.shim("n1")
            ring.start("n1")
            assert [kv[f"k{number}"] for number in range(3 * SLOW_SYNCS)] == [
                *range(3 * SLOW_SYNCS)
            ]
