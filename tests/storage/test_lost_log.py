"""Another program deletes, renames or truncates the write-ahead log or the data directory."""

import os
import shutil
import sqlite3
from contextlib import closing, suppress

import pytest

from dynamo.core.base.spaces import OBJECTS
from dynamo.storage import (
    StoreDamaged,
    StoreDisplaced,
    StoreFailed,
    disk_store,
    displacement,
    lost_log,
    open_store,
    runs,
)
from dynamo.storage.engines import SQLITE, SQLITE_FILE
from dynamo.storage.locking import LOCK_FILE
from dynamo.storage.log_position import POSITION_FILE
from dynamo.storage.offline import open_salvage_reader
from dynamo.storage.sqlite import corruption
from dynamo.storage.sqlite import store as sqlite_store
from dynamo.storage.sqlite.database import COUNTER_FILE, INDEX_FILE
from tests.support.corrupt_store import log_of
from tests.support.plugins.engines import on_each_engine


@pytest.fixture(autouse=True)
def _close_displaced_stores():
    yield
    while disk_store._displaced:
        disk_store._displaced.pop().close()


@pytest.fixture
def path(tmp_path):
    return tmp_path / "n1"


def open_n1(path, durability="fsync", engine="auto"):
    """At "interval", only the first commit is synced."""
    return open_store(path, durability, "ring", "n1", monotonic=lambda: 0, engine=engine)


def write(store, *keys, size=100):
    for key in keys:
        store.put(OBJECTS, key, key.ljust(size))
        store.commit()


def keys_of(store):
    return {key for key, _ in store.scan(OBJECTS)}


def crash(store, path):
    """Close a store, and leave its directory as a killed process would."""
    files = {x: x.read_bytes() for x in path.iterdir() if x.name != "place" and x.is_file()}
    store._release()
    for file in path.iterdir():
        if file.name != "place" and file.is_file():
            file.unlink()
    for file, content in files.items():
        file.write_bytes(content)


def set_free_space(monkeypatch, free):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(1 << 40, 0, free))


def delete(log):
    log.unlink()


def rename(log):
    log.rename(f"{log}.1")


def rotate(log):
    rename(log)
    log.touch()


def replace_with_copy(log):
    shutil.copy(log, f"{log}.copy")
    os.replace(f"{log}.copy", log)


def empty(log):
    os.truncate(log, 0)


def shorten(log):
    os.truncate(log, log.stat().st_size - 150)


def cut_after_first_frame(log):
    os.truncate(log, 5_000)


# --- While the store is open ----------------------------------------------------------------------


def check_saved(path, mistake, is_appended, durability="fsync"):
    store = open_n1(path, durability)
    expected = set()
    for number in range(2):
        before, meanwhile, after = (b"%s %d" % (x, number) for x in (b"a", b"b", b"c"))
        write(store, before)
        store.check_files()
        mistake(log := log_of(path))
        write(store, *[meanwhile] * is_appended)
        store.check_files()
        assert (store.lost_log.file, store.lost_log.state) == (log, lost_log.SAVED)
        assert store.can_write()
        write(store, after)
        expected |= {before, after, *[meanwhile] * is_appended}
    reported = store.lost_log
    store.check_files()
    assert store.lost_log is reported
    crash(store, path)
    with closing(open_n1(path, durability)) as store:
        assert (keys_of(store), store.unclean, store.lost_log) == (expected, False, None)


@pytest.mark.invariant("S6")
@on_each_engine
@pytest.mark.parametrize("durability", ["fsync", "interval"])
@pytest.mark.parametrize("mistake", [delete, rename, rotate, replace_with_copy])
def test_the_writes_of_a_removed_log_survive_a_crash(path, mistake, durability):
    check_saved(path, mistake, True, durability)


@pytest.mark.rocksdb
@pytest.mark.parametrize("is_appended", [False, True])
@pytest.mark.parametrize("mistake", [empty, shorten])
def test_the_writes_of_a_truncated_rocksdb_log_survive_a_crash(path, mistake, is_appended):
    check_saved(path, mistake, is_appended)


@pytest.mark.rocksdb
@pytest.mark.parametrize("writes", [(), (b"before",), (b"before", b"after")])
@pytest.mark.parametrize("mistake", [delete, rotate, empty])
def test_a_new_log_is_lost_before_its_first_check(path, mistake, writes):
    store = open_n1(path)
    store.check_files()
    store._db.flush()
    write(store, *writes[:1])
    mistake(log_of(path))
    write(store, *writes[1:])
    store.check_files()
    write(store, b"later")
    store.check_files()
    crash(store, path)
    with closing(open_n1(path)) as store:
        assert keys_of(store) == {*writes, b"later"}


@on_each_engine
def test_closing_saves_a_log_that_was_just_deleted(path):
    store = open_n1(path)
    write(store, b"a")
    delete(log_of(path))
    store.close(clean=False)
    with closing(open_n1(path)) as store:
        assert (keys_of(store), store.unclean) == ({b"a"}, False)


@on_each_engine
def test_a_lost_log_is_saved_during_a_background_sync(path):
    store = open_n1(path)
    store.allow_background_syncs()
    store.put(OBJECTS, b"a", b"")
    store.defer()
    store.begin_sync()
    delete(log_of(path))
    store.check_files()
    assert store.finish_sync() is not None
    write(store, b"b")
    crash(store, path)
    with closing(open_n1(path)) as store:
        assert keys_of(store) == {b"a", b"b"}


@on_each_engine
def test_on_a_full_disk_writes_pause_until_the_log_can_be_saved(path, monkeypatch):
    store = open_n1(path)
    write(store, b"a")
    delete(log := log_of(path))
    set_free_space(monkeypatch, 0)
    for _ in range(2):
        store.check_files()
        assert (store.lost_log.state, store.can_write()) == (lost_log.NEEDS_SPACE, False)
        assert str(log) in store.directory_error()
    set_free_space(monkeypatch, 1 << 39)
    assert not store.can_write()
    store.check_files()
    assert (store.can_write(), store.has_free_space(), store.directory_error()) == (True, True, "")
    crash(store, path)
    with closing(open_n1(path)) as store:
        assert keys_of(store) == {b"a"}


def test_sqlite_pauses_writes_until_a_backup_releases_the_deleted_log(path, tmp_path):
    store = open_n1(path, engine=SQLITE)
    write(store, b"a")
    snapshot = store.snapshot()
    write(store, b"b")
    delete(log_of(path))
    store.check_files()
    assert (store.lost_log.state, store.can_write()) == (lost_log.IN_USE, False)
    snapshot.save(tmp_path / "copy")
    store.check_files()
    assert store.can_write()
    write(store, b"c")
    crash(store, path)
    with closing(open_n1(path)) as store:
        assert keys_of(store) == {b"a", b"b", b"c"}


def test_sqlite_replaces_a_deleted_log_index(path):
    with closing(open_n1(path, engine=SQLITE)) as store:
        write(store, b"a")
        assert store._read_in_thread(b"\0a")
        delete(path / INDEX_FILE)
        store.check_files()
        assert ((path / INDEX_FILE).exists(), store.can_write()) == (True, True)
        assert store._read_in_thread(b"\0a")


@pytest.mark.parametrize("is_appended", [False, True])
@pytest.mark.parametrize("mistake", [empty, cut_after_first_frame])
def test_a_truncated_sqlite_log_pauses_writes_and_never_reaches_the_database(
    path, monkeypatch, mistake, is_appended
):
    with closing(open_n1(path, engine=SQLITE)) as store:
        write(store, b"old")
    store = open_n1(path)
    write(store, *(b"%d" % number for number in range(20)), size=3_000)
    store.check_files()
    before = (path / SQLITE_FILE).read_bytes()
    mistake(log_of(path))
    store._log_bytes_max = 0  # each commit would run a checkpoint
    write(store, *[b"meanwhile"] * is_appended)
    store.check_files()
    assert (store.lost_log.state, store.can_write()) == (lost_log.UNREADABLE, False)
    assert store.get(OBJECTS, b"19"), "the cache still has it"
    assert store.compact().error
    store.close()
    assert (path / SQLITE_FILE).read_bytes() == before
    with pytest.raises(StoreDamaged):
        open_n1(path)


@pytest.mark.rocksdb
def test_reopening_without_the_log_stops_the_store(path, monkeypatch):
    monkeypatch.setattr(disk_store, "_stopped", {})
    with closing(open_n1(path)) as store:
        write(store, b"a")
        store.check_files()
        empty(log_of(path))
        store._db.cancel_all_background(True)  # like an error, this prevents the flush at closing
        monkeypatch.setattr(store, "_wait_for_space", lambda why: True)
        monkeypatch.setattr(store, "_apply", lambda *_: 1 / 0)
        with pytest.raises(StoreFailed, match="write-ahead log"):
            write(store, b"b")


@pytest.mark.invariant("S6")
@on_each_engine
def test_a_moved_directory_pauses_writes_until_it_returns(path, tmp_path):
    with closing(open_n1(path)) as store:
        assert store.can_write()
        path.rename(tmp_path / "moved")
        store.check_files()
        assert (store.can_write(), store.has_free_space()) == (False, False)
        assert str(path) in store.directory_error()
        (tmp_path / "moved").rename(path)
        store.check_files()
        assert (store.can_write(), store.has_free_space(), store.lost_log) == (True, True, None)


@on_each_engine
def test_a_directory_that_is_being_deleted_pauses_writes_and_gets_no_new_files(path):
    store = open_n1(path)
    for file in sorted(path.iterdir(), key=lambda file: file.name != runs.BOOT_ID_FILE):
        file.unlink()
        write(store, b"cluster state")
        store.check_files()
        assert not store.can_write()
    with pytest.raises(StoreDisplaced):
        store.close()
    assert not any(path.iterdir())


@on_each_engine
def test_a_deleted_lock_pauses_writes_and_a_new_one_stops_the_store(path):
    store = open_n1(path)
    delete(path / LOCK_FILE)
    store.check_files()
    assert not store.can_write()
    (path / LOCK_FILE).touch()
    with pytest.raises(StoreDisplaced):
        store.check_files()


@on_each_engine
def test_a_backup_copied_into_the_emptied_directory_stops_the_store(path, tmp_path, monkeypatch):
    monkeypatch.setattr(displacement, "DELETION_S", 0)
    store = open_n1(path)
    store.checkpoint(tmp_path / "backup")
    for file in path.iterdir():
        file.unlink()
    store.check_files()
    shutil.copytree(tmp_path / "backup", path, dirs_exist_ok=True)
    with pytest.raises(StoreDisplaced):
        store.check_files()


# --- While the store is closed --------------------------------------------------------------------


def start_reports_loss(path, durability):
    try:
        store = open_n1(path, durability)
    except StoreDamaged:
        return True
    with closing(store):
        return store.unclean and store.lost_log.state == lost_log.MISSING


@on_each_engine
@pytest.mark.parametrize("durability", ["fsync", "interval"])
@pytest.mark.parametrize("is_first_run", [False, True])
@pytest.mark.parametrize("mistake", [delete, empty, shorten])
def test_a_start_notices_a_log_that_was_lost_after_a_crash(path, mistake, is_first_run, durability):
    if not is_first_run:
        with closing(open_n1(path)) as store:
            write(store, b"old")
    store = open_n1(path, durability)
    write(store, b"a", b"b")
    store.check_files()
    crash(store, path)
    mistake(log_of(path))
    with suppress(FileNotFoundError):
        delete(path / COUNTER_FILE)
    assert start_reports_loss(path, durability)


@pytest.mark.rocksdb
def test_a_start_notices_a_log_that_was_truncated_and_appended_to(path):
    with closing(open_n1(path)) as store:
        write(store, b"old")
    store = open_n1(path)
    write(store, b"a")
    empty(log_of(path))
    write(store, b"b")
    store._position._file.unlink()
    crash(store, path)
    with closing(open_n1(path)) as store:
        assert store.unclean


@pytest.mark.rocksdb
def test_the_loss_is_reported_again_until_the_node_has_acted_on_it(path):
    store = open_n1(path)
    write(store, b"a")
    store._db.flush()
    write(store, b"b")
    store.check_files()
    crash(store, path)
    empty(log_of(path))
    crash(open_n1(path), path)
    with closing(open_n1(path)) as store:
        assert store.unclean
        write(store, b"new actors")
    with closing(open_n1(path)) as store:
        assert (store.unclean, store.lost_log) == (False, None)


@on_each_engine
def test_salvage_reports_an_emptied_log(path, tmp_path):
    with closing(open_n1(path)) as store:
        write(store, b"old")
    store = open_n1(path)
    write(store, b"a")
    store.check_files()
    crash(store, path)
    empty(log_of(path))
    with open_salvage_reader(path, tmp_path / "draft") as reader:
        assert reader.is_partial


@pytest.mark.rocksdb
def test_the_audit_log_is_not_taken_for_the_latest_write_ahead_log(path):
    store = open_n1(path)
    write(store, b"a")
    crash(store, path)
    (path / "audit.log").write_text("a line\n")
    content = bytearray(log_of(path).read_bytes())
    content[5] ^= 64  # the first record now seems to be torn
    log_of(path).write_bytes(content)
    with closing(open_n1(path)) as store:
        assert keys_of(store) == {b"a"}


@on_each_engine
def test_after_a_clean_stop_the_log_has_no_writes_to_lose(path):
    with closing(open_n1(path)) as store:
        write(store, b"a")
    for file in [*path.glob("*.log"), *path.glob("*-wal")]:
        file.unlink()
    with closing(open_n1(path)) as store:
        assert (keys_of(store), store.lost_log) == ({b"a"}, None)


# --- No false alarms ------------------------------------------------------------------------------


@on_each_engine
@pytest.mark.thorough
def test_flushes_compactions_and_backups_raise_no_alarm(path, tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite_store, "LOG_BYTES", 100_000)
    store = open_n1(path, "interval")
    (path / "audit.log").touch()
    if store.engine != SQLITE:
        store._db.set_options({"write_buffer_size": "65536"})
    for number in range(600):
        write(store, b"%d" % (number % 100), size=10_000)
        if number % 25 == 0:
            store.compact().advance()
        if number % 200 == 0:
            store.checkpoint(tmp_path / f"backup {number}")
        if number % 250 == 0 and store.engine != SQLITE:
            store._reopen()
        store.check_files()
    assert store.lost_log is None
    store.close()
    for directory in (path, tmp_path / "backup 400"):
        with closing(open_n1(directory)) as store:
            store.check_files()
            assert (len(keys_of(store)), store.lost_log) == (100, None)


def test_a_checkpoint_by_another_program_raises_no_alarm(path):
    with closing(open_n1(path, engine=SQLITE)) as store:
        write(store, b"a")
        store.check_files()
        store._db.rollback()
        with closing(sqlite3.connect(path / SQLITE_FILE)) as other:
            other.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        assert not log_of(path).stat().st_size
        store.check_files()
        write(store, b"b")
        store.check_files()
        assert store.lost_log is None


@on_each_engine
def test_a_power_failure_may_take_the_unsynced_end_of_the_log(path, monkeypatch):
    store = open_n1(path)
    write(store, b"acknowledged")
    store.check_files()
    synced_bytes = log_of(path).stat().st_size
    store.put(OBJECTS, b"in flight", b"")
    store.write()
    store.check_files()
    crash(store, path)
    os.truncate(log_of(path), synced_bytes)
    monkeypatch.setattr(runs, "boot_id", lambda: "the next boot")
    with closing(open_n1(path)) as store:
        assert (keys_of(store), store.unclean, store.lost_log) == ({b"acknowledged"}, False, None)


@on_each_engine
@pytest.mark.parametrize("content", [None, b"", bytes(36), b"\xff" * 100])
def test_a_position_of_another_run_or_an_unreadable_one_is_ignored(path, tmp_path, content):
    with closing(open_n1(tmp_path / "other")) as other:
        write(other, *[b"a"] * 20)
    with closing(open_n1(path)) as store:
        write(store, b"a")
    stale = (tmp_path / "other" / POSITION_FILE).read_bytes()
    (path / POSITION_FILE).write_bytes(stale if content is None else content)
    with closing(open_n1(path)) as store:
        assert (store.unclean, store.lost_log) == (False, None)


def test_a_rebuilt_sqlite_store_does_not_expect_the_old_log(path):
    with closing(open_n1(path, engine=SQLITE)) as store:
        write(store, b"a")
    corruption.quarantine(path)
    with closing(open_n1(path)) as store:
        assert (store.fresh, store.lost_log) == (True, None)
