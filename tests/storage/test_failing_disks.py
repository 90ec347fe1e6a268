"""Real stores on file systems that fail, fill up and are remounted.

Each disk is an image file.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import random
import shutil
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import dynamo
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.embedded.processes import free_ports
from dynamo.server.exit_codes import disk_problem
from dynamo.server.startup import permit
from dynamo.storage import MemoryStore, StoreFailed, disk_store, failures, open_store, runs
from dynamo.storage.engines import has_rocksdb
from tests.nemesis.machines import build_shim
from tests.support.plugins.engines import on_each_engine
from tests.support.rings.manual.base import ManualRing, value_id

pytestmark = pytest.mark.thorough

LOOP_MAJOR = 7
SHUTDOWN, WITHOUT_LOG = 0x8004587D, 2  # the kernel's FS_IOC_SHUTDOWN and its "no log flush"


class Disk:
    """A file system in a mount namespace of its own, reached from outside through /proc.

    SQLite resolves the links in /proc to paths in its own namespace, so it needs a shared mount.
    """

    def __init__(self, image: Path) -> None:
        self.image, self.place = image, image.with_suffix("")
        self.place.mkdir()
        private = ["unshare", "--mount", "--propagation", "private"] if has_rocksdb() else []
        # The holder exits with this process, and releases the mounts and loop devices.
        hold = ["sh", "-c", 'echo; cat; while umount -l "$0" 2>/dev/null; do :; done', self.place]
        self.holder = subprocess.Popen(
            private + hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self.holder.stdout is not None
        if not self.holder.stdout.readline():
            pytest.skip("mounting needs root and kernel support")
        self.data = Path(f"/proc/{self.holder.pid}/root{self.place}/n1")

    def run(self, *command: str | Path) -> bool:
        inside = ["nsenter", "--mount", f"--target={self.holder.pid}", "--", *command]
        return subprocess.run(inside, capture_output=True).returncode == 0

    def format(self, size: int) -> None:
        self.image.unlink(missing_ok=True)
        with self.image.open("wb") as file:
            file.truncate(size)
        subprocess.run(["mkfs.ext4", "-q", "-F", self.image], check=True)
        if not self.mount():
            pytest.skip("loop devices are unavailable")

    def mount(self) -> bool:
        """Mount a new copy of the image.

        A namespace that another test has created may still have the old one mounted. Mounting that
        again would continue with the same state, instead of reading the image.
        """
        copy = self.image.with_suffix(".copy")
        subprocess.run(["cp", "--sparse=always", self.image, copy], check=True)
        copy.replace(self.image)
        return self.run("mount", "-o", "loop", self.image, self.place)

    def unmount(self) -> bool:
        self.run("sync", "--file-system", self.place)  # only the last namespace to unmount syncs
        return self.run("umount", self.place)

    def shut_down(self) -> None:
        """Make all further writes fail, and discard unsynced data."""
        file = os.open(self.data.parent, os.O_RDONLY)
        try:
            device = os.fstat(file).st_dev
            assert os.major(device) == LOOP_MAJOR
            assert device not in (os.stat("/").st_dev, self.image.stat().st_dev), (
                "not the test's own device"
            )
            fcntl.ioctl(file, SHUTDOWN, struct.pack("I", WITHOUT_LOG))
        finally:
            os.close(file)

    def close(self) -> None:
        self.holder.communicate()


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    if shutil.which("unshare") is None or shutil.which("mkfs.ext4") is None:
        pytest.skip("needs unshare and mkfs.ext4")
    disk = Disk(tmp_path / "disk.image")
    try:
        disk.format(64 << 20)
        yield disk
    finally:
        disk.close()


@on_each_engine
def test_the_disk_is_remounted_although_another_namespace_has_it_mounted(disk: Disk) -> None:
    """A test that runs at the same time can create that namespace at any moment."""
    command = ["unshare", "--mount", "--propagation", "private", "sh", "-c", "echo; cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        other.stdout.readline()
        disk.data.write_text("kept")
        assert disk.unmount()
        assert disk.mount()
        assert disk.data.read_text() == "kept"
        assert disk.unmount()
        disk.format(64 << 20)
        assert not disk.data.exists()


def reopen(path: Path) -> Any:
    """Open the store as a new process would."""
    disk_store._stopped.clear()
    return open_store(path, "fsync", "ring", "n1")


# --- Losing unsynced writes -----------------------------------------------------------------------

AHEAD = """
import sys
from pathlib import Path
from dynamo.storage import open_store

store = open_store(Path(sys.argv[1]), "fsync", "ring", "n1")
store.put(0, b"confirmed", b"1")
store.commit()
store.put(0, b"ahead", b"1")
assert store.write()
print("written", flush=True)
sys.stdin.read()
"""


def kill_ahead_of_a_sync(path: Path, meanwhile: Any = None, script: str = AHEAD) -> None:
    command = [sys.executable, "-c", script, str(path)]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stdout is not None
    assert process.stdout.readline() == b"written\n"
    if meanwhile is not None:
        meanwhile()
    process.kill()
    process.communicate()


def found_after(path: Path) -> tuple[bool, bool, list[bytes]]:
    store = reopen(path)
    try:
        return store.may_have_lost_unsynced, store.unclean, [key for key, _ in store.scan(OBJECTS)]
    finally:
        store.close()


@on_each_engine
def test_remount_after_file_system_shutdown_reports_lost_unsynced_writes(
    disk: Disk,
) -> None:
    kill_ahead_of_a_sync(disk.data, disk.shut_down)
    assert disk.unmount()
    assert disk.mount()
    assert found_after(disk.data) == (True, False, [b"confirmed"])


DEFERRED = """
import select, sys
from pathlib import Path
from dynamo.storage import open_store

store = open_store(Path(sys.argv[1]), "fsync", "ring", "n1")
syncer = store.allow_background_syncs()
store.put(0, b"confirmed", b"1")
store.defer()
store.begin_sync()
select.select([syncer.descriptor], [], [])
assert store.finish_sync() is not None
for number in range(10):
    store.put(0, b"ahead", b"%d" % number * 1000)
    store.defer()
print("written", flush=True)
sys.stdin.read()
"""


@on_each_engine
def test_power_failure_keeps_what_a_background_sync_covered(disk: Disk) -> None:
    kill_ahead_of_a_sync(disk.data, disk.shut_down, DEFERRED)
    assert disk.unmount()
    assert disk.mount()
    assert found_after(disk.data) == (True, False, [b"confirmed"])


@on_each_engine
def test_killed_process_loses_nothing_if_the_file_system_stayed_up(disk: Disk) -> None:
    kill_ahead_of_a_sync(disk.data)
    assert found_after(disk.data) == (False, False, [b"ahead", b"confirmed"])


@on_each_engine
def test_bind_mount_is_not_mistaken_for_a_remount(disk: Disk) -> None:
    """Containers and systemd create such a mount at every start."""
    kill_ahead_of_a_sync(disk.data)
    assert disk.run("mount", "--bind", disk.place, disk.place)
    assert found_after(disk.data) == (False, False, [b"ahead", b"confirmed"])


def fail_to_commit(path: Path) -> None:
    """Fail a commit on a disk that also loses the failure marker file."""
    store = reopen(path)
    store.put(OBJECTS, b"a", b"1")
    store.write()
    store._db.close()
    store.put(OBJECTS, b"b", b"1")
    with pytest.raises(StoreFailed):
        store.commit()
    store.close()
    (path / runs.FAILURE_MARKER).unlink()


@on_each_engine
def test_failure_is_noted_off_the_disk_until_the_store_records_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failures, "MARKER_DIR", tmp_path)
    fail_to_commit(tmp_path / "n1")
    assert len(list(tmp_path.glob(failures.PREFIX + "*"))) == 1
    for _ in range(2):  # nothing is committed, so the second open reports it again
        store = reopen(tmp_path / "n1")
        assert (store.may_have_lost_unsynced, store.unclean) == (True, False)
        assert not list(tmp_path.glob(failures.PREFIX + "*"))
        store.close(clean=False)


def test_number_of_failure_notes_is_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failures, "MARKER_DIR", tmp_path)
    runs = [{"run": f"{number}", "mount": ""} for number in range(failures.MARKERS_MAX + 10)]
    for number, run in enumerate(runs):
        failures.mark_failed(run)
        os.utime(tmp_path / f"{failures.PREFIX}{run['run']}", (number, number))
    noted = [failures.may_have_lost_writes(run, tmp_path) for run in runs]
    assert noted == [False] * 10 + [True] * failures.MARKERS_MAX
    monkeypatch.setattr(failures, "MARKER_DIR", tmp_path / "missing")
    failures.mark_failed(runs[0])
    assert not failures.may_have_lost_writes(runs[0], tmp_path)


def test_remount_is_suspected_only_if_both_mount_ids_are_known_and_differ(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    suspected = []
    for before, now in [("5", "5"), ("5", "6"), ("", "6"), ("5", ""), ("", "")]:
        monkeypatch.setattr(failures, "_file_system_id", lambda path, now=now: now)
        suspected.append(failures.may_have_lost_writes({"run": "1", "mount": before}, Path()))
    assert suspected == [False, True, False, False, False]
    assert not failures.may_have_lost_writes({}, Path()), "a store from an earlier release"


def put_ahead_of_a_disk_that_fails(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> ManualRing:
    """A put through a reaches b but not a's own disk. b then misses the next put."""
    stores = iter([reopen(disk.data), MemoryStore(), MemoryStore()])
    monkeypatch.setattr("tests.support.rings.manual.base.MemoryStore", lambda: next(stores))
    manual_ring = ManualRing(exchange_ms=1_000_000)
    a, b, _ = manual_ring.owners()
    assert a == "n1"
    manual_ring.put(a, "v1")
    put = m.Put(
        99, 900, manual_ring.full(), 1, 0, m.BLIND, b"", value_id("v2"), 0, 0, 0, 1, 0, b"v2"
    )
    manual_ring.now += 1
    ahead = manual_ring.nodes[a].prepare(manual_ring.now, [(b"client", put, manual_ring.now)])
    disk.shut_down()
    with pytest.raises(StoreFailed):
        manual_ring.nodes.pop(a).commit()
    manual_ring.stores[a].close()
    assert disk.unmount()
    assert disk.mount()
    manual_ring.stores[a] = reopen(disk.data)
    manual_ring.flying += [(a, dst, message) for dst, message in ahead if dst == b]
    manual_ring.run(5)
    manual_ring.lose = lambda src, dst, message: dst == b and isinstance(message, m.Replicate)
    manual_ring.start(a)
    manual_ring.run(400)
    manual_ring.put(a, "v3", mode=m.BLIND, ms=60)
    manual_ring.settle()
    return manual_ring


@on_each_engine
def test_dot_is_not_reused_after_a_disk_failure(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    manual_ring = put_ahead_of_a_disk_that_fails(disk, monkeypatch)
    values = [manual_ring.values(name) for name in manual_ring.owners()]
    manual_ring.stores[manual_ring.owners()[0]].close()
    assert values == [["v1", "v2", "v3"]] * 3

    disk.unmount()
    disk.format(64 << 20)
    monkeypatch.setattr(runs, "may_have_lost_unsynced", lambda path, last: False)
    manual_ring = put_ahead_of_a_disk_that_fails(disk, monkeypatch)
    values = [manual_ring.values(name) for name in manual_ring.owners()]
    manual_ring.stores[manual_ring.owners()[0]].close()
    assert values == [["v1", "v3"], ["v1", "v2"], ["v1", "v3"]], (
        "the bug leaves one dot with two values"
    )


# --- A disk that fills up -------------------------------------------------------------------------


@pytest.fixture
def small_memtable(monkeypatch: pytest.MonkeyPatch) -> None:
    if has_rocksdb():
        monkeypatch.setattr("dynamo.storage.database.MEMTABLE_BYTES", 1 << 20)


def value_of(number: int) -> bytes:
    return random.Random(number).randbytes(10_000)


def put_rows(store: Any, numbers: range) -> None:
    """Write each row in its own commit."""
    for number in numbers:
        store.put(OBJECTS, b"%06d" % number, value_of(number))
        store.commit()


def put_until_it_fails(store: Any, confirmed: list[int]) -> None:
    while True:
        put_rows(store, range(len(confirmed), len(confirmed) + 1))
        confirmed.append(len(confirmed))


def check_rows(store: Any, count: int) -> None:
    expected = [(b"%06d" % number, value_of(number)) for number in range(count)]
    assert list(store.scan(OBJECTS)) == expected


def fill_up(disk: Disk, leave: int) -> Path:
    """Fill the disk with another file, leaving `leave` bytes free."""
    rest = disk.data.parent / "rest"
    with rest.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(rest).free - leave)
    return rest


def await_compaction(store: Any) -> None:
    until = time.monotonic() + 20
    while store._db.property_int_value("rocksdb.num-files-at-level0"):
        assert time.monotonic() < until, "compaction did not resume"
        store._db.compact_range(None, None)
        time.sleep(0.1)


@pytest.mark.rocksdb
def test_store_survives_a_disk_filling_up_during_compaction(
    disk: Disk, small_memtable: None
) -> None:
    store = reopen(disk.data)
    # One job for all rows, as in the store of an earlier release.
    store._db.set_options(
        {"max_compaction_bytes": str(1 << 30), "disable_auto_compactions": "true"}
    )
    put_rows(store, range(600))
    store._db.flush()
    rest = fill_up(disk, leave=failures.SPARE_BYTES + (256 << 10))  # enough to reopen
    store._db.compact_range(None, None)
    assert store._db.property_int_value("rocksdb.background-errors")
    assert not store.has_free_space()
    check_rows(store, 600)
    put_rows(store, range(600, 620))  # small commits, as for metadata and deletes, still work

    rest.unlink()
    assert store.has_free_space()
    put_rows(store, range(620, 800))
    await_compaction(store)
    check_rows(store, 800)
    store.close(clean=False)
    store = reopen(disk.data)
    assert (store.may_have_lost_unsynced, store.unclean) == (False, False)
    check_rows(store, 800)
    store.close()


@pytest.mark.parametrize("engine", ["sqlite"], indirect=True)
def test_sqlite_reports_a_checkpoint_that_fills_the_disk_and_recovers(
    engine: str, disk: Disk, caplog: pytest.LogCaptureFixture
) -> None:
    store, count = reopen(disk.data), 100
    put_rows(store, range(count))
    rest = fill_up(disk, leave=200_000)
    while not caplog.records:
        put_rows(store, range(count, count := count + 1))
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    check_rows(store, count)
    rest.unlink()
    assert not store.has_free_space()
    store.check_files()
    assert store.has_free_space()
    store.close()
    store = reopen(disk.data)
    check_rows(store, count)
    store.close()


@on_each_engine
def test_briefly_full_disk_does_not_fail_the_store(
    disk: Disk, small_memtable: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = []

    def free_space(path: Path, log_bytes: int) -> bool:
        """Free the space, as a failed compaction does."""
        refused.append(path)
        rest.unlink()
        return wait_for_space(path, log_bytes)

    wait_for_space = failures.wait_for_space
    monkeypatch.setattr(failures, "wait_for_space", free_space)
    store = reopen(disk.data)
    put_rows(store, range(300))
    rest = fill_up(disk, leave=300_000)
    put_rows(store, range(300, 900))
    assert len(refused) == 1
    check_rows(store, 900)
    store.close(clean=False)
    store = reopen(disk.data)
    check_rows(store, 900)
    store.close()


@on_each_engine
def test_permanently_full_disk_fails_the_store_without_losing_commits(
    disk: Disk, small_memtable: None
) -> None:
    store = reopen(disk.data)
    put_rows(store, range(300))
    rest = fill_up(disk, leave=300_000)
    confirmed = list(range(300))
    with pytest.raises(StoreFailed) as failed:
        put_until_it_fails(store, confirmed)
    assert disk_problem(failed.value) == "the disk is full: free some space"
    store.close()
    rest.unlink()
    store = reopen(disk.data)
    check_rows(store, len(confirmed))
    store.close()


# --- I/O errors on table files only ---------------------------------------------------------------

# The fault injection library requires the node's configuration file as the last argument.
SMALL = f"""
import sys
from pathlib import Path
sys.path.insert(0, {str(Path(__file__).parents[2])!r})
from dynamo.storage.engines import has_rocksdb
if has_rocksdb():
    from dynamo.storage import database
    database.MEMTABLE_BYTES = 1 << 20
file = Path(sys.argv[-1])
"""

COMPACTS = f"""{SMALL}
from tests.storage import test_failing_disks as test
store = test.reopen(file.parent / "data")
test.put_rows(store, range(350))
store._db.flush()
test.fail_tables(file.parent, sys.argv[1])
store._db.compact_range(None, None)
confirmed = list(range(350))
try:
    test.put_until_it_fails(store, confirmed)
except test.StoreFailed as error:
    print(len(confirmed), test.disk_problem(error))
"""

SERVES = f"""{SMALL}
from dynamo.server.main import start
sys.exit(start(file))
"""

BROKEN = "the disk reported an I/O error"


def fail_tables(place: Path, how: str) -> None:
    """Make table I/O fail from now on. `how` is "write", "read" or "" for neither."""
    errors = [errno.EIO if how == kind else 0 for kind in ("write", "read")]
    file = place / "faults"
    with open(file, "r+b" if file.exists() else "wb") as held:  # mapped: never truncate it
        held.write(struct.pack("7q", 0, 0, -1, 0, 0, *errors))


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A node directory whose table files can be made to fail."""
    shim = build_shim(tmp_path)
    if shim is None:
        pytest.skip("needs a C compiler")
    monkeypatch.setenv("LD_PRELOAD", str(shim))
    fail_tables(tmp_path, "")
    return tmp_path


@pytest.mark.parametrize("how", ["write", "read"])
@pytest.mark.rocksdb
def test_io_error_during_compaction_fails_the_store_without_losing_commits(
    place: Path, how: str
) -> None:
    command = [sys.executable, "-c", COMPACTS, how, str(place / "node.toml")]
    said = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    confirmed, trouble = said.split(maxsplit=1)
    assert trouble.startswith(BROKEN)
    store = reopen(place / "data")
    check_rows(store, int(confirmed))
    assert store.may_have_lost_unsynced
    store.close()


class Node:
    """A real node with a small memtable, so that it writes tables early."""

    def __init__(self, place: Path, data: Path) -> None:
        client, peer = free_ports(2)
        mine = f'name="n1"\nclient="127.0.0.1:{client}"\npeer="127.0.0.1:{peer}"\n'
        about = f'[node]\ndata_dir="{data}"\n{mine}[cluster]\npartitions=8\n[[members]]\n{mine}'
        self.file = place / "node.toml"
        self.file.write_text(about)
        permit.issue([self.file])
        self.url = f"dynamo://127.0.0.1:{client}"

    @contextlib.contextmanager
    def serving(self) -> Iterator[tuple[subprocess.Popen[str], dynamo.Client]]:
        command = [sys.executable, "-c", SERVES, str(self.file)]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        process = subprocess.Popen(command, **pipes)
        try:
            assert '"ready": true' in process.stdout.readline()
            with dynamo.connect(self.url, timeout=30) as kv:
                yield process, kv
        finally:
            process.kill()
            process.communicate()


@pytest.mark.net
@pytest.mark.rocksdb
def test_node_exits_with_a_message_on_io_errors_and_restarts_with_all_data(
    place: Path,
) -> None:
    node = Node(place, place / "data")
    taken = []
    with node.serving() as (process, kv):
        fail_tables(place, "write")
        for number in range(1000):
            if process.poll() is not None:
                break
            with contextlib.suppress(dynamo.DynamoError):  # the node is exiting, or just slow
                kv.put(f"{number}", value_of(number), timeout=2)
                taken.append(number)
        _, said = process.communicate(timeout=30)
        assert (process.returncode, "Traceback" in said) == (1, False)
        assert f"{place / 'data'}: {BROKEN}" in said
    fail_tables(place, "")
    with node.serving() as (_, kv):
        assert 50 < len(taken) < 1000
        for number in taken:
            assert kv[f"{number}"] == value_of(number)
        kv["more"] = "and on it goes"


@pytest.mark.net
@on_each_engine
def test_node_rejects_puts_on_a_full_disk_and_recovers_without_a_restart(
    disk: Disk, tmp_path: Path
) -> None:
    with Node(tmp_path, disk.data).serving() as (process, kv):
        kv["tea"], kv["jam"] = 1, 2
        rest = fill_up(disk, leave=1 << 20)
        kv.delete("jam")  # free space is checked once per batch
        with pytest.raises(dynamo.DiskFull, match="n1 is short of disk space; reads and deletes"):
            kv["tea"] = 3
        assert kv["tea"] == 1
        rest.unlink()
        kv["tea"] = 3
        assert (kv["tea"], process.poll()) == (3, None)


# --- A log with a hole ----------------------------------------------------------------------------

LEAVES_A_HOLE = """
import ctypes, os, sys
from pathlib import Path
from dynamo.storage import open_store

path = Path(sys.argv[1])
store = open_store(path, "fsync", "ring", "n1")
with open(path / "system") as file:
    os.fsync(file.fileno())  # as the system does within half a minute
store.put(0, b"confirmed", b"1")
store.commit()
for number in range(40):
    store.put(0, b"ahead%d" % number, os.urandom(3000))
    assert store.write()
(log,) = path.glob("*.log")
with open(log, "r+b") as file:  # the system may write any page first
    offset, size = ctypes.c_long(1 << 16), ctypes.c_long(1 << 14)
    assert ctypes.CDLL(None).sync_file_range(file.fileno(), offset, size, 7) == 0
with open(path / "other", "w") as file:  # with it the journal notes the new length of the log
    file.write("1")
    file.flush()
    os.fsync(file.fileno())
print("written", flush=True)
sys.stdin.read()
"""


@pytest.mark.rocksdb
def test_log_is_replayed_up_to_a_hole_after_a_disk_failure(disk: Disk) -> None:
    kill_ahead_of_a_sync(disk.data, disk.shut_down, LEAVES_A_HOLE)
    assert disk.unmount()
    assert disk.mount()
    (log,) = disk.data.glob("*.log")
    assert bytes(4096) in log.read_bytes()
    assert found_after(disk.data) == (True, True, [b"confirmed"])


@pytest.mark.rocksdb
def test_log_corrupted_by_a_failed_sync_is_replayed_up_to_the_corruption(tmp_path: Path) -> None:
    """The kernel drops pages that it could not write and continues with later ones."""
    path = tmp_path / "n1"
    kill_ahead_of_a_sync(path)
    (log,) = path.glob("*.log")
    content = log.read_bytes()
    log.write_bytes(content.replace(b"ahead", bytes(5)) + content[-50:])
    (path / runs.FAILURE_MARKER).touch()
    assert found_after(path) == (True, True, [b"confirmed"])
