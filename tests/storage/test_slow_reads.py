"""Detection of slow reads, and the threads that read rows ahead, on both engines."""

from __future__ import annotations

import select
import subprocess
import sys
import threading
from collections.abc import Iterable, Iterator

import pytest

from dynamo.core.base.spaces import OBJECTS
from dynamo.storage import StoreCorrupt, disk_store, open_store, read_speed
from dynamo.storage.disk_store import DiskStore
from dynamo.storage.prefetched_rows import UNCACHED
from dynamo.storage.read_speed import FAST_READS, KEPT_S, SLOW_READS, TEST_S_MAX, ReadSpeed
from dynamo.storage.sqlite.database import LOG_FILE
from dynamo.storage.thread_pool import THREADS_MAX, ThreadPool
from tests.support import corrupt_store
from tests.support.fakes.slow_reads import FakeDisk

pytestmark = pytest.mark.thorough

CACHE_BYTES, PATIENCE_S = 64 << 10, 60
KEYS = [b"%03d" % number for number in range(100)]


@pytest.fixture
def disk(monkeypatch) -> FakeDisk:
    return FakeDisk(monkeypatch)


def reopen(path) -> DiskStore:
    return open_store(path, "fsync", "ring", "n1", cache_bytes=CACHE_BYTES)


@pytest.fixture
def store(engine, tmp_path, disk) -> Iterator[DiskStore]:
    """A store with slow reads, whose rows are not cached."""
    store = reopen(tmp_path / "n1")
    for key in KEYS:
        store.put(OBJECTS, key, key * 1_500)
    store.close()
    store = reopen(tmp_path / "n1")
    disk.slow_down(store)
    yield store
    store.close(clean=False)


def begin_reads(store: DiskStore, keys: Iterable[bytes]) -> None:
    for key in keys:
        assert store.prefetch(OBJECTS, key, lambda: None)


def finish_reads(store: DiskStore) -> None:
    while store.readers.unfinished:
        store.readers.wait()
        store.readers.finish()


# --- detection ------------------------------------------------------------------------------------


def test_one_slow_read_in_a_hundred_makes_the_disk_slow(disk):
    speed = ReadSpeed()
    for _ in range(SLOW_READS):
        assert not speed.is_slow
        for seconds in [0.00001] * 99 + [0.001]:
            speed.timed(disk.read, seconds)
    assert speed.is_slow
    assert speed.read_us == pytest.approx(1_000, abs=1)


def test_long_reads_that_never_sleep_do_not_count(disk):
    """They are those of large values, or of a process that is short of CPU."""

    def compute(seconds):
        disk.now_s += seconds

    speed = ReadSpeed()
    speed.is_timing = True
    for _ in range(FAST_READS):
        speed.timed(compute, 0.1)
    assert not speed.is_slow
    assert not speed.is_timing


def test_after_reads_that_did_not_block_long_ones_are_ignored_for_a_while(disk):
    speed = ReadSpeed()
    speed.on_long_read()
    assert speed.is_timing
    for _ in range(FAST_READS):
        speed.timed(len, b"")
    speed.on_long_read()
    assert not speed.is_timing
    disk.now_s += read_speed.UNTIMED_S
    speed.on_long_read()
    assert speed.is_timing


def test_gets_alone_detect_a_slow_disk(engine, tmp_path, disk, monkeypatch):
    store = reopen(tmp_path / "n1")
    monkeypatch.setattr(disk_store, "perf_counter", read_speed.perf_counter)
    monkeypatch.setattr(store, "_read", lambda key: disk.read(0.001))
    for key in KEYS[: SLOW_READS + 1]:
        store.get(OBJECTS, key)
    assert store.slow_reads
    store.close()


def test_reads_count_as_fast_again_after_enough_fast_tests(store, disk):
    disk.now_s += TEST_S_MAX
    for number in range(FAST_READS):
        assert not store.prefetch(OBJECTS, b"%d" % number, pytest.fail)
    assert not store.slow_reads
    store.prefetched.evict()
    assert not store.prefetched.is_used


def test_one_slow_test_hands_the_reads_back_to_the_threads(store, disk, monkeypatch):
    disk.now_s += TEST_S_MAX
    monkeypatch.setattr(store, "_read", lambda key: disk.read(0.001))
    assert [store.prefetch(OBJECTS, key, lambda: None) for key in KEYS[:3]] == [False, True, True]


def test_reads_count_as_fast_again_once_all_rows_are_cached(store, disk):
    disk.now_s += KEPT_S
    store.prefetched.evict()
    assert not store.slow_reads


def test_stores_can_be_imported_without_the_resource_module():
    """`dynamo version` imports them on Windows."""
    code = "import sys; sys.modules['resource'] = None; import dynamo.storage.disk_store"
    subprocess.run([sys.executable, "-c", code], check=True)


# --- threads --------------------------------------------------------------------------------------


def test_jobs_overlap_and_signal_their_end():
    pool, barrier, results = ThreadPool("test"), threading.Barrier(THREADS_MAX), []
    descriptor = pool.open_signal()
    for _ in range(2 * THREADS_MAX):
        pool.submit(lambda: barrier.wait(PATIENCE_S), results.append)
    while pool.unfinished:
        assert select.select([descriptor], [], [], PATIENCE_S)[0]
        pool.clear_signal()
        pool.finish()
    pool.close()
    assert sorted(results) == sorted(2 * [*range(THREADS_MAX)])


def test_jobs_run_even_if_no_thread_can_start(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    pool, results = ThreadPool("test"), []
    monkeypatch.setattr(threading.Thread, "start", refuse)
    pool.submit(lambda: 1, results.append)
    pool.finish()
    assert results == [1]


def test_get_of_a_prefetched_row_reads_nothing(store, monkeypatch):
    assert store.peek(OBJECTS, KEYS[50]) is UNCACHED
    begin_reads(store, [*KEYS, b"missing"])
    finish_reads(store)
    monkeypatch.setattr(store, "_read", pytest.fail)
    assert [store.get(OBJECTS, key) for key in KEYS] == [key * 1_500 for key in KEYS]
    assert store.get(OBJECTS, b"missing") is None
    store.prefetched.evict()
    kept = [key for key in KEYS if store.prefetched.get(b"\0" + key) is not UNCACHED]
    assert 0 < 4_500 * len(kept) <= CACHE_BYTES * disk_store.PREFETCHED_SHARE


@pytest.mark.invariant("S5")
@pytest.mark.quick
@pytest.mark.parametrize("is_in_flight", [False, True])
@pytest.mark.parametrize("end_batch", ["commit", "write", "has_free_space"])
def test_prefetched_row_never_hides_a_write(store, is_in_flight, end_batch):
    """Invariant S5."""
    begin_reads(store, [*KEYS[:3], b"new"])
    store.readers.wait()
    if not is_in_flight:
        store.readers.finish()
    store.put(OBJECTS, KEYS[0], b"changed")
    store.delete(OBJECTS, KEYS[1])
    store.delete_range(OBJECTS, KEYS[2], KEYS[3])
    store.put(OBJECTS, b"new", b"added")
    getattr(store, end_batch)()
    store.readers.finish()
    values = [store.get(OBJECTS, key) for key in (*KEYS[:3], b"new")]
    assert values == [b"changed", None, None, b"added"]


def test_backup_compaction_and_close_are_safe_with_reads_in_flight(store, tmp_path):
    for action in (lambda: store.checkpoint(tmp_path / "copy"), store.compact):
        begin_reads(store, KEYS)
        action()
        finish_reads(store)
    begin_reads(store, KEYS)
    store.close()
    for path in ("n1", "copy"):
        again = reopen(tmp_path / path)
        assert again.get(OBJECTS, KEYS[-1]) == KEYS[-1] * 1_500
        again.close()


@pytest.mark.parametrize("engine", ["sqlite"], indirect=True)
def test_reads_in_threads_do_not_keep_sqlite_from_reusing_its_log(store, tmp_path):
    store._log_bytes_max = 0  # every commit copies the log
    began, may_end = threading.Event(), threading.Event()
    wait = store.readers.wait
    store.readers.wait = lambda: (may_end.set(), wait())

    def read():
        with store._connections.borrow() as connection:
            connection.executescript("BEGIN; SELECT count(*) FROM rows")
            began.set()
            may_end.wait(PATIENCE_S)
            connection.rollback()

    store.readers.submit(read, lambda _: None)
    assert began.wait(PATIENCE_S)
    for _ in range(3):
        store.put(OBJECTS, b"large", bytes(500_000))
        store.commit()
    may_end.set()
    assert (tmp_path / "n1" / LOG_FILE).stat().st_size < 1_000_000


# --- corruption -----------------------------------------------------------------------------------


@pytest.mark.rocksdb
def test_corrupt_block_that_a_thread_meets_is_repaired_and_reported_by_the_get(tmp_path, disk):
    """Invariant S4. The repair reopens the database while other reads are in flight."""
    rows = corrupt_store.Rows(tmp_path / "n1")
    corrupt_store.overwrite(corrupt_store.tables(rows.path)[-1], 50_000)
    store, losses = corrupt_store.open_with_losses(rows.path)
    disk.slow_down(store)
    begin_reads(store, rows.truth)
    finish_reads(store)
    assert losses == []
    begin_reads(store, rows.truth)
    assert 0 < corrupt_store.check_rows(rows, store, losses) < 100
    finish_reads(store)
    assert 0 < corrupt_store.check_rows(rows, store, losses) < 100
    store.close()


@pytest.mark.parametrize("engine", ["sqlite"], indirect=True)
def test_corrupt_sqlite_row_that_a_thread_meets_stops_the_store_in_the_get(store):
    store._db.executescript("UPDATE rows SET value = x'00' WHERE key = x'00303530'; BEGIN")
    begin_reads(store, [b"050"])
    finish_reads(store)
    with pytest.raises(StoreCorrupt):
        store.get(OBJECTS, b"050")


def test_cache_size_reaches_the_engine(store, engine):
    if engine == "sqlite":
        assert store._db.execute("PRAGMA cache_size").fetchone() == (-CACHE_BYTES // 1024,)
    else:
        store._reopen()
        assert store._db.property_int_value("rocksdb.block-cache-capacity") == CACHE_BYTES
