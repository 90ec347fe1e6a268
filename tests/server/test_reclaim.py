"""Disk space returns after deletes: the policy, the compaction, and real nodes."""

import os
import shutil
import subprocess
import time
from contextlib import suppress
from itertools import count
from types import SimpleNamespace

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.core.base.spaces import OBJECTS
from dynamo.server.reclaim import Reclaimer, Volume
from dynamo.storage import open_store
from tests.support.commands import run_json, run_text
from tests.support.engines import on_each_engine

MIB = 1 << 20


def wait_until(condition, pause=0.05):
    deadline = time.monotonic() + 100
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(pause)


class FakeStore:
    def __init__(self):
        self.volume, self.has_space, self.jobs = Volume(0, 1000), True, []
        self.size, self.cramped = 100 * MIB, False
        self.reclaimer = Reclaimer(self, lambda: self.volume)

    def disk_bytes(self):
        return self.size

    def compactions_paused(self):
        return self.cramped

    def has_free_space(self):
        return self.has_space

    def compact(self):
        self.jobs.append(SimpleNamespace(running=True, error="", advance=lambda: None))
        return self.jobs[-1]

    def started_by(self, second):
        self.reclaimer.poll(second * 1000)
        return len(self.jobs)


@pytest.mark.parametrize(
    ("volume", "started"),
    [
        (Volume(500 * MIB, 9000), 0),
        (Volume(-24 * MIB, 1000), 0),
        (Volume(-25 * MIB, 1000), 1),
        (Volume(0, 751), 0),
        (Volume(0, 750), 1),
    ],
)
def test_a_store_is_compacted_when_it_has_shrunk_by_a_quarter(volume, started):
    store = FakeStore()
    store.volume = volume
    assert store.started_by(0) == started


def test_a_burst_between_two_checks_is_noticed():
    store = FakeStore()
    for second, size in ((0, 0), (0.2, 50 * MIB), (0.4, 0)):
        store.volume = Volume(size, 1000)
        store.started_by(second)
    assert store.started_by(1) == 1


def test_deletes_during_a_compaction_cause_another_after_a_pause():
    store = FakeStore()
    store.volume = Volume(-30 * MIB, 1000)
    assert store.started_by(0) == 1
    store.volume = Volume(-60 * MIB, 1000)
    assert store.started_by(5) == 1
    store.jobs[0].running = False
    assert [store.started_by(second) for second in (10, 49, 50)] == [1, 1, 2]


def test_the_wait_is_limited_only_while_a_compaction_runs():
    store = FakeStore()
    store.started_by(0)
    assert store.reclaimer.wait_ms(10) is None
    store.volume = Volume(-30 * MIB, 1000)
    store.started_by(1)
    assert [store.reclaimer.wait_ms(now_ms) for now_ms in (1_010, 1_200)] == [40, 0]
    store.jobs[0].running = False
    store.started_by(2)
    assert store.reclaimer.wait_ms(2_010) is None


def test_a_full_disk_is_compacted_once_and_then_after_any_delete():
    store = FakeStore()
    store.has_space = False
    assert store.started_by(0) == 1
    store.jobs[0].running = False
    assert [store.started_by(second) for second in (1, 100)] == [1, 1]
    store.volume = Volume(-10, 1000)
    assert store.started_by(101) == 2


@pytest.mark.parametrize(
    ("cramped", "added", "started"), [(True, 0, 1), (True, 40 * MIB, 0), (False, 0, 0)]
)
def test_a_cramped_store_is_compacted_after_overwrites(cramped, added, started):
    store = FakeStore()
    store.cramped, store.size, store.volume = cramped, 140 * MIB, Volume(added, 1000)
    assert store.started_by(0) == started


def test_a_failed_compaction_is_retried_after_more_deletes():
    store = FakeStore()
    store.volume = Volume(-30 * MIB, 1000)
    store.started_by(0)
    store.jobs[0].running, store.jobs[0].error = False, "does not fit"
    assert [store.started_by(second) for second in (1, 100)] == [1, 1]
    store.volume = Volume(-34 * MIB, 1000)
    assert store.started_by(101) == 2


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
    monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=4 * MIB))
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
    return int(subprocess.run(["du", "-sb", path], capture_output=True).stdout.split()[0])


@pytest.mark.net
@pytest.mark.thorough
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
@pytest.mark.thorough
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
def small_disk(tmp_path):
    command = ["mount", "-t", "tmpfs", "-o", "size=400m", "none", tmp_path]
    if subprocess.run(command, capture_output=True).returncode:
        pytest.skip("cannot mount a file system")
    yield tmp_path
    subprocess.run(["umount", "-l", tmp_path], check=True)


@pytest.mark.net
@pytest.mark.thorough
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
        disk = os.statvfs(small_disk)
        (small_disk / "other").write_bytes(bytes(disk.f_bavail * disk.f_frsize - 10 * MIB))
        wait_until(lambda: not writable())
        pid = (ring.path / "n1/node.pid").read_text()
        kv.delete_all()
        wait_until(writable)
        assert (ring.path / "n1/node.pid").read_text() == pid


@pytest.mark.net
@pytest.mark.thorough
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
@pytest.mark.thorough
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


@pytest.mark.parametrize(
    ("running", "tables", "written", "pending"),
    [(0, 100, 0, 32), (1, 100, 30, 32 + 70), (1, 100, 120, 32), (1, 2_000, 12, 32 + 500)],
)
@pytest.mark.rocksdb
def test_the_reserve_covers_the_rest_of_a_running_compaction(
    tmp_path, running, tables, written, pending
):
    from dynamo.storage.compaction import pending_bytes

    for name, size in {"1.sst": tables, "2.sst": written, "3.log": 50}.items():
        with (tmp_path / name).open("wb") as file:
            file.truncate(size * MIB)
    properties = {"rocksdb.num-running-compactions": running}
    database = SimpleNamespace(property_int_value=properties.__getitem__)
    assert pending_bytes(database, tmp_path, tables * MIB, 50 * MIB) == pending * MIB
