"""Disk space returns after deletes: the policy, the compaction, and real nodes."""

import os
import shutil
import subprocess
import time
from contextlib import closing, suppress
from itertools import count
from types import SimpleNamespace

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.core.base.spaces import ASIDE, HINTS, IDS, OBJECTS
from dynamo.core.cluster import ring as partitioning
from dynamo.server.disk.reclaim import SAMPLE_MS, Reclaimer
from dynamo.storage import open_store
from dynamo.storage.obsolete import OBSOLETE_FILE, ObsoleteBytes
from tests.support.commands import run_json, run_text
from tests.support.plugins.engines import on_each_engine

pytestmark = pytest.mark.thorough

MIB = 1 << 20


def wait_until(condition, pause=0.05):
    deadline = time.monotonic() + 100
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(pause)


class FakeStore:
    def __init__(self, path):
        self.obsolete, self.object_bytes = ObsoleteBytes(path), 0
        self.has_space, self.jobs, self.waits = True, [], 0
        self.size, self.cramped, self.low = 100 * MIB, False, False
        self.error = ""
        self.reclaimer = Reclaimer(self, lambda: self.object_bytes)

    def record_object_growth(self, size):
        self.obsolete.record_growth(OBJECTS, size)

    def disk_bytes(self):
        return self.size

    def compaction_bytes(self, space):
        return self.size if space is None else 20 * MIB

    def compactions_paused(self):
        return self.cramped

    def directory_error(self):
        return self.error

    def has_free_space(self):
        return self.has_space

    def is_reserve_low(self):
        return self.low

    def catch_up(self, timeout_s):
        self.waits += 1

    def compact(self, space=None, erase=False):
        self.jobs.append(SimpleNamespace(running=True, error="", advance=lambda: None, space=space))
        self.jobs[-1].erase = erase
        return self.jobs[-1]

    def started_by(self, second):
        self.reclaimer.poll(second * 1000)
        return len(self.jobs)


@pytest.fixture
def store(tmp_path):
    return FakeStore(tmp_path)


@pytest.mark.parametrize(("growth", "started"), [(500, 0), (-24, 0), (-25, 1)])
def test_a_store_is_compacted_when_it_has_shrunk_by_a_quarter(store, growth, started):
    store.object_bytes = growth * MIB
    assert store.started_by(0) == started


def test_only_a_requested_compaction_and_its_retry_erase(store):
    store.reclaimer.request()
    assert store.started_by(0) == 1
    store.jobs[0].running, store.jobs[0].error = False, "the disk is full"
    assert [store.started_by(second) for second in (1, 100)] == [1, 2]
    store.jobs[1].running, store.object_bytes = False, -30 * MIB
    assert [store.started_by(second) for second in (101, 200)] == [2, 3]
    assert [job.erase for job in store.jobs] == [True, True, False]


def test_drained_hints_are_compacted_without_the_objects(store):
    store.obsolete.record_growth(HINTS, -5 * MIB)
    store.started_by(0)
    assert [job.space for job in store.jobs] == [HINTS]


def test_a_steady_flow_of_puts_and_purges_starts_no_compaction(store):
    for second in range(100):
        store.object_bytes = second % 2 * 10 * MIB
        assert store.started_by(second) == 0


def test_a_burst_between_two_checks_is_noticed(store):
    for second, size in ((0, 0), (0.2, 50 * MIB), (0.4, 0)):
        store.object_bytes = size
        store.started_by(second)
    assert store.started_by(1) == 1


def test_deletes_during_a_compaction_cause_another_after_a_pause(store):
    store.object_bytes = -30 * MIB
    assert store.started_by(0) == 1
    store.object_bytes = -60 * MIB
    assert store.started_by(5) == 1
    store.jobs[0].running = False
    assert [store.started_by(second) for second in (10, 49, 50)] == [1, 1, 2]


def test_the_wait_is_limited_only_while_a_compaction_runs(store):
    store.started_by(0)
    assert store.reclaimer.wait_ms(10) is None
    store.object_bytes = -30 * MIB
    store.started_by(1)
    assert [store.reclaimer.wait_ms(now_ms) for now_ms in (1_010, 1_200)] == [40, 0]
    store.jobs[0].running = False
    store.started_by(2)
    assert store.reclaimer.wait_ms(2_010) is None


def test_a_store_that_has_lost_a_file_is_not_compacted(store):
    store.has_space, store.error = False, "its data directory is incomplete"
    assert store.started_by(0) == 0


def test_a_full_disk_is_compacted_once_and_then_after_any_delete(store):
    store.has_space = False
    assert store.started_by(0) == 1
    store.jobs[0].running = False
    assert [store.started_by(second) for second in (1, 100)] == [1, 1]
    store.object_bytes = -10
    assert store.started_by(101) == 2


@pytest.mark.parametrize(
    ("deleted", "low", "started"), [(10, False, 1), (10, True, 2), (MIB, False, 2)]
)
def test_a_full_disk_ends_the_pause_if_the_need_or_the_gain_is_large(store, deleted, low, started):
    store.has_space = False
    store.started_by(0)
    store.jobs[0].running = False
    store.started_by(10)
    store.object_bytes, store.low = -deleted, low
    assert store.started_by(11) == started


def test_only_writes_wait_for_compactions(store):
    store.started_by(0)
    store.object_bytes = -10
    store.started_by(1)
    store.started_by(2)
    assert store.waits == 1


@pytest.mark.parametrize(
    ("cramped", "added", "started"), [(True, 0, 1), (True, 40 * MIB, 0), (False, 0, 0)]
)
def test_a_cramped_store_is_compacted_after_overwrites(store, cramped, added, started):
    store.cramped, store.size, store.object_bytes = cramped, 140 * MIB, added
    assert store.started_by(0) == started


def test_a_failed_compaction_is_retried_once_and_then_after_more_deletes(store):
    store.object_bytes = -30 * MIB
    store.started_by(0)
    store.jobs[0].running, store.jobs[0].error = False, "does not fit"
    assert [store.started_by(second) for second in (1, 4, 5)] == [1, 1, 2]
    store.jobs[1].running, store.jobs[1].error = False, "does not fit"
    assert [store.started_by(second) for second in (6, 100)] == [2, 2]
    store.object_bytes = -34 * MIB
    assert store.started_by(101) == 3


def put_rows(store, space, count, size):
    """Write rows to four partitions, and return their storage keys."""
    keys = [partitioning.storage_key(b"k%d" % number, 4) for number in range(count)]
    for key in keys:
        store.put(space, key, os.urandom(size))
    store.commit()
    return keys


def finish(job):
    wait_until(lambda: job.advance() or not job.running, pause=0.005)
    assert not job.error


def drop_partitions(store, space, keys):
    for partition in range(4):
        store.delete_range(space, *partitioning.partition_range(partition))


def delete_rows(store, space, keys):
    for key in keys:
        store.delete(space, key)


@pytest.mark.parametrize(
    ("space", "remove"),
    [
        (OBJECTS, drop_partitions),
        (OBJECTS, lambda store, space, keys: store.delete_range(space, b"", None)),
        (HINTS, delete_rows),
        (HINTS, lambda store, space, keys: put_rows(store, space, len(keys), 10)),
        (ASIDE, delete_rows),
    ],
    ids=["moved partitions", "discarded store", "drained hints", "shrunk hints", "quarantine"],
)
@on_each_engine
def test_obsolete_bytes_from_before_a_crash_are_reclaimed(tmp_path, space, remove):
    with closing(open_store(tmp_path, "fsync", "ring", "n1")) as store:
        keys = put_rows(store, space, 400, 20_000)
    store = open_store(tmp_path, "fsync", "ring", "n1")
    remove(store, space, keys)
    store.commit()
    store.record_object_growth(0)
    store.close(clean=False)
    with closing(open_store(tmp_path, "fsync", "ring", "n1")) as store:
        assert 4 * MIB < store.obsolete.total < 16 * MIB
        reclaimer, clock = Reclaimer(store, lambda: 0), count(step=1000)
        wait_until(lambda: reclaimer.poll(next(clock)) or reclaimer.report()["finished"], 0.005)
        assert (store.disk_bytes() < MIB, store.obsolete.total) == (True, 0)


def test_an_interrupted_compaction_is_still_due_and_a_corrupt_count_is_ignored(tmp_path):
    obsolete = ObsoleteBytes(tmp_path)
    obsolete.record_growth(HINTS, -MIB)
    obsolete.begin_compaction(None)
    obsolete.save()
    assert ObsoleteBytes(tmp_path).by_space[HINTS] == MIB
    file = tmp_path / OBSOLETE_FILE
    for content in (b"\1" + file.read_bytes()[1:], b""):
        file.write_bytes(content)
        assert ObsoleteBytes(tmp_path).total == 0


@pytest.mark.rocksdb
def test_delete_markers_are_compacted_without_the_values_beside_them(tmp_path):
    def tables():
        return {x["name"]: x["start_key"][0] for x in store._db.live_files()}

    with closing(open_store(tmp_path, "fsync", "ring", "n1")) as store:
        store._db.set_options({"max_bytes_for_level_base": str(MIB)})
        put_rows(store, OBJECTS, 200, 20_000)
        store._db.flush()
        ids = put_rows(store, IDS, 2_000, 10)
        put_rows(store, OBJECTS, 1, 10)
        finish(store.compact())
        values = {name for name, space in tables().items() if space == OBJECTS}
        delete_rows(store, IDS, ids)
        store.commit()
        finish(store.compact(IDS))
        assert values <= tables().keys()
        assert IDS not in tables().values()


def filled(path, deleted):
    store = open_store(path, "fsync", "ring", "n1")
    rows = {b"%03d" % i: os.urandom(100_000) for i in range(100)}
    for key, value in rows.items():
        store.put(OBJECTS, key, value)
    store.commit()
    for key in list(rows)[:deleted]:
        store.delete(OBJECTS, key)
        del rows[key]
    store.commit()
    return store, rows


@pytest.mark.parametrize(("deleted", "fits"), [(90, True), (50, False)])
@pytest.mark.rocksdb
def test_a_compaction_starts_only_if_its_output_fits(tmp_path, monkeypatch, deleted, fits):
    store, rows = filled(tmp_path, deleted)
    monkeypatch.setattr(
        "shutil.disk_usage", lambda path: SimpleNamespace(total=400 * MIB, free=4 * MIB)
    )
    job = store.compact()
    wait_until(lambda: not job.running)
    assert (not job.error, store.disk_bytes() < 9 * MIB) == (fits, fits)
    assert dict(store.scan(OBJECTS)) == rows
    store.close()


@pytest.mark.parametrize("delay", [0, 0.002, 0.02])
@on_each_engine
def test_closing_during_a_compaction_loses_nothing(tmp_path, delay):
    store, rows = filled(tmp_path, 10)
    job = store.compact()
    time.sleep(delay)
    store.close()
    assert not job.running
    store = open_store(tmp_path, "fsync", "ring", "n1")
    assert (dict(store.scan(OBJECTS)), store.unclean) == (rows, False)
    store.close()


def size_of(path):
    command = ["du", "-sb", "--exclude=ballast", path]
    return int(subprocess.run(command, capture_output=True).stdout.split()[0])


@pytest.mark.heavy
@pytest.mark.net
@on_each_engine
def test_space_returns_with_a_member_down_and_on_request(tmp_path, capsys):
    with dynamo.local(3, tmp_path, partitions=8) as ring, ring.client(timeout=10) as kv:
        keys = [f"k{i}" for i in range(100)]
        kv.put_many({key: os.urandom(100_000) for key in keys}, w="all").check()
        ring.kill("n3")
        kv.delete_many(keys).check()
        wait_until(lambda: size_of(tmp_path / "n1") < 5 * MIB)
        for _ in range(30):
            kv["overwritten"] = value = os.urandom(100_000)
        done = run_json(capsys, "node", "compact", "--url", ring.url, code=exits.FAILED)
        assert list(done["failed"]) == ["n3"]
        assert done["nodes"]["n1"]["bytes_after"] < MIB < done["nodes"]["n1"]["bytes_before"]
        assert kv["overwritten"] == value
        run_text(capsys, "node", "compact", "n9", "--url", ring.url, code=exits.REFUSED)


@pytest.mark.net
@on_each_engine
def test_space_returns_after_expiry(tmp_path):
    with dynamo.local(1, tmp_path, timeout_ms_max=2000) as ring, ring.client(timeout=10) as kv:
        for i in range(100):
            kv.put(f"k{i}", os.urandom(100_000), ttl=3)
        assert size_of(tmp_path) > 9 * MIB
        wait_until(lambda: size_of(tmp_path) < 5 * MIB)


def is_settled(disk):
    """Return whether the free space stays the same for a second."""
    before = shutil.disk_usage(disk).free
    time.sleep(1)
    return shutil.disk_usage(disk).free == before


@pytest.fixture
def small_disk(tmp_path, request):
    size_mib = getattr(request, "param", 400)
    command = ["mount", "-t", "tmpfs", "-o", f"size={size_mib}m", "none", tmp_path]
    if subprocess.run(command, capture_output=True).returncode:
        pytest.skip("cannot mount a file system")
    yield tmp_path
    subprocess.run(["umount", "-l", tmp_path], check=True)


@pytest.mark.heavy
@pytest.mark.net
@on_each_engine
def test_a_full_disk_accepts_writes_again_after_deletes(small_disk):
    def writable():
        try:
            kv["probe"] = bytes(10_000)
        except dynamo.DiskFull:
            return False
        return True

    with dynamo.local(1, small_disk / "ring") as ring, ring.client(timeout=10) as kv:
        for i in range(90):
            kv[f"k{i}"] = os.urandom(MIB)
        wait_until(lambda: is_settled(small_disk))  # let the last flush finish
        ring.pause("n1")  # it would react to the shrinking space with compactions
        disk = os.statvfs(small_disk)
        (small_disk / "other").write_bytes(bytes(disk.f_bavail * disk.f_frsize - 10 * MIB))
        ring.resume("n1")
        wait_until(lambda: not writable())
        pid = (ring.path / "n1/node.pid").read_text()
        kv.delete_all()
        wait_until(writable)
        assert (ring.path / "n1/node.pid").read_text() == pid


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.timeout(400)
@on_each_engine
def test_a_store_that_fills_its_own_disk_keeps_running_and_can_restart(small_disk):
    value = os.urandom(MIB)

    def put(key):
        with suppress(dynamo.DiskFull):
            kv[key] = value
            return True
        return False

    def is_full():
        put(f"k{next(numbers)}")
        return shutil.disk_usage(small_disk).free < 100 * MIB and not put(f"k{next(numbers)}")

    numbers = count()
    with dynamo.local(1, small_disk / "ring", partitions=2) as ring, ring.client(timeout=30) as kv:
        pid = (ring.path / "n1/node.pid").read_text()
        wait_until(is_full, pause=0)
        assert (ring.path / "n1/node.pid").read_text() == pid
        ring.kill("n1")
        ring.start("n1")
        wait_until(lambda: is_full() and is_settled(small_disk) and is_full(), pause=0)
        assert kv.delete_all() > 250
        wait_until(lambda: shutil.disk_usage(small_disk).free > 350 * MIB)
        assert put("again")


@pytest.mark.net
@pytest.mark.rocksdb
def test_a_full_node_can_restart_after_a_crash_during_a_flush(small_disk):
    from dynamo.storage.database import log_bytes

    (small_disk / "other").write_bytes(bytes(320 * MIB))
    with dynamo.local(1, small_disk / "ring") as ring, ring.client(timeout=30) as kv:
        with suppress(dynamo.DiskFull):
            for number in count():
                kv[f"k{number}"] = os.urandom(MIB)
        ring.kill("n1")
        # An unfinished table is deleted only after recovery has written the log as another one.
        (small_disk / "unfinished").write_bytes(bytes(log_bytes(ring.path / "n1/data")))
        ring.start("n1")
        assert len(kv[f"k{number - 1}"]) == MIB
        assert number > 15


@pytest.mark.parametrize("small_disk", [64], indirect=True)
@on_each_engine
def test_a_full_store_recovers_although_its_live_data_exceeds_the_free_space(small_disk):
    def poll():
        reclaimer.poll(int(time.monotonic() * 1000))

    def is_full():
        poll()
        if store.has_free_space():
            keys.append(partitioning.storage_key(b"k%d" % len(keys), 4))
            store.put(OBJECTS, keys[-1], os.urandom(50_000))
            store.commit()
            return False
        return shutil.disk_usage(small_disk).free < 10 * MIB

    keys, growth = [], 0
    store = open_store(small_disk / "n1", "fsync", "ring", "n1")
    reclaimer = Reclaimer(store, lambda: growth)
    wait_until(is_full, pause=0)
    for key in keys[::2]:
        store.put(OBJECTS, key, b"tombstone")
        store.commit()
        growth -= 50_000
    reclaimer.poll(int(time.monotonic() * 1000) + SAMPLE_MS)  # so that a sample is due
    store.close(clean=False)
    with closing(open_store(small_disk / "n1", "fsync", "ring", "n1")) as store:
        reclaimer = Reclaimer(store, lambda: 0)
        wait_until(lambda: poll() or shutil.disk_usage(small_disk).free > 25 * MIB, pause=0.01)
        wait_until(lambda: poll() or store.has_free_space(), pause=0.01)
        assert sum(len(value) == 50_000 for _, value in store.scan(OBJECTS)) == len(keys[1::2])


@pytest.mark.parametrize("is_full", [False, True])
def test_sqlite_returns_the_space_of_small_rows_that_have_shrunk(tmp_path, is_full):
    reserve = 1 << 62 if is_full else 0
    store = open_store(tmp_path, "fsync", "ring", "n1", reserve_bytes=reserve, engine="sqlite")
    with closing(store):
        keys = put_rows(store, OBJECTS, 4_000, 300)
        finish(store.compact())
        pages = store._db.execute("PRAGMA page_count").fetchone()[0]
        for key in keys[::2]:
            store.put(OBJECTS, key, bytes(60))
        store.commit()
        assert (store._db.execute("PRAGMA page_count").fetchone()[0] == pages) == is_full
        store.obsolete.record_growth(OBJECTS, -2_000 * 500)
        store.obsolete.begin_compaction(None)
        finish(store.compact())
        assert store.disk_bytes() < 0.8 * pages * 4096
