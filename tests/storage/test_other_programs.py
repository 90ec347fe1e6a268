"""A SQLite store is used by other programs, fails a checkpoint, or is left with sparse pages."""

import os
import re
import shutil
import sqlite3
import subprocess
import threading
from contextlib import closing

import pytest

import dynamo
from dynamo.core.base.spaces import OBJECTS
from dynamo.storage import StoreDisplaced, StoreFailed, disk_store
from dynamo.storage.engines import SQLITE_FILE
from dynamo.storage.sqlite import database
from dynamo.storage.sqlite import store as sqlite_store
from tests.storage.sqlite_stores import create, open_n1
from tests.support.docs.pages import DOCS

pytestmark = pytest.mark.thorough


def connect(path):
    return closing(sqlite3.connect(path / SQLITE_FILE, check_same_thread=False))


def write(store, key=b"new", value=b"1"):
    store.put(OBJECTS, key, value)
    store.commit()


@pytest.fixture(autouse=True)
def _close_displaced_stores():
    yield
    while disk_store._displaced:
        disk_store._displaced.pop().close()


@pytest.mark.parametrize(
    "statement",
    [
        "ANALYZE",
        "VACUUM",
        "REINDEX",
        "PRAGMA wal_checkpoint(PASSIVE)",
        "CREATE TABLE _litestream_seq (id INTEGER PRIMARY KEY, seq INTEGER); VACUUM",
        "CREATE INDEX sizes ON rows (length(value))",
    ],
)
def test_the_store_continues_after_another_program_has_written(tmp_path, statement):
    rows = create(tmp_path, 50)
    with closing(open_n1(tmp_path)) as store:
        store.get(OBJECTS, b"begins a read")
        with connect(tmp_path) as other:
            other.executescript(statement)
        write(store)
        store.check_files()
    with closing(open_n1(tmp_path)) as store:
        assert dict(store.scan(OBJECTS)) == rows | {b"new": b"1"}


def test_a_write_waits_for_another_transaction_but_not_forever(tmp_path, monkeypatch):
    with closing(open_n1(tmp_path)) as store, connect(tmp_path) as other:
        other.execute("BEGIN IMMEDIATE")
        compaction = store.compact()
        (commit := threading.Timer(0.05, other.commit)).start()
        write(store)
        commit.join()
        assert not compaction.error
        monkeypatch.setattr(sqlite_store, "BUSY_MS_MAX", 1)
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(StoreFailed, match="another program"):
            write(store)


def test_a_backup_by_sqlite_opens_and_restoring_it_in_place_stops_the_store(tmp_path):
    data, copy = tmp_path / "data", tmp_path / "copy"
    copy.mkdir()
    with closing(open_n1(data)) as store, connect(data) as other:
        write(store, b"saved")
        with connect(copy) as target:
            other.backup(target)
            write(store, b"later")
            target.backup(other)
        with pytest.raises(StoreDisplaced):
            store.check_files()
    with closing(open_n1(copy)) as store:
        assert (dict(store.scan(OBJECTS)), store.unclean) == ({b"saved": b"1"}, True)


def test_the_manuals_copy_ends_despite_writes_and_opens_as_a_store(tmp_path, monkeypatch):
    page = (DOCS / "operating/disks.md").read_text("utf-8")
    (statement,) = re.findall(r'sqlite3 -readonly \S+ "(.*)"', page)
    data, copy = tmp_path / "data", tmp_path / "copy"
    monkeypatch.chdir(tmp_path)
    copy.mkdir()
    rows, written = create(data, 50), []
    with closing(open_n1(data)) as store, closing(database.connect(data, "mode=ro")) as other:
        write(store, b"logged")

        def write_meanwhile():
            written.append(b"meanwhile %d" % len(written))
            write(store, written[-1])
            return len(written) > 1_000  # interrupts the copy

        other.set_progress_handler(write_meanwhile, 20)
        other.execute(statement)
    with closing(open_n1(copy)) as store:
        copied = dict(store.scan(OBJECTS))
        before = written[: len(copied) - len(rows) - 1]
        assert len(before) < len(written)
        assert (copied, store.unclean) == (rows | dict.fromkeys([b"logged", *before], b"1"), True)
        write(store)
    with connect(copy) as other:
        query = "SELECT * FROM pragma_journal_mode, pragma_auto_vacuum, pragma_page_size"
        assert other.execute(query).fetchone() == ("wal", 2, database.PAGE_BYTES)


def test_a_replaced_database_file_stops_the_store(tmp_path):
    with closing(open_n1(tmp_path)) as store:
        os.replace(shutil.copy(tmp_path / SQLITE_FILE, tmp_path / "copy"), tmp_path / SQLITE_FILE)
        with pytest.raises(StoreDisplaced):
            store.check_files()


class FailingCheckpoints(sqlite3.Connection):
    code = 0

    def execute(self, statement, *parameters):
        if self.code and "wal_checkpoint" in statement:
            error = sqlite3.OperationalError("injected")
            error.sqlite_errorcode = self.code
            raise error
        return super().execute(statement, *parameters)


def test_a_failed_checkpoint_is_reported(tmp_path, monkeypatch, caplog):
    real = sqlite3.connect
    monkeypatch.setattr(
        sqlite3, "connect", lambda *x, **y: real(*x, **y, factory=FailingCheckpoints)
    )
    monkeypatch.setattr(sqlite_store, "LOG_BYTES", 100_000)
    with closing(open_n1(tmp_path)) as store:
        store._db.code = sqlite3.SQLITE_FULL
        write(store, value=bytes(200_000))
        assert ([x.levelname for x in caplog.records], store.has_free_space()) == (["ERROR"], False)
        store._db.code = 0
        store.check_files()
        assert store.has_free_space()
        write(store)
        assert (tmp_path / database.LOG_FILE).stat().st_size <= 100_000
        store._db.code = sqlite3.SQLITE_IOERR_FSYNC
        with pytest.raises(StoreFailed, match="a checkpoint failed"):
            write(store, value=bytes(300_000))


def test_on_a_full_disk_a_compaction_returns_the_space_of_scattered_deletes(tmp_path):
    rows = {b"%05d" % number: os.urandom(700) for number in range(3_000)}
    with closing(open_n1(tmp_path)) as store:
        for key, value in rows.items():
            store.put(OBJECTS, key, value)
        store.commit()
        for key in [key for key in rows if int(key) % 5 < 3]:
            store.delete(OBJECTS, key)
            del rows[key]
        store.commit()
        store._reserve._reserve_bytes = 1 << 60
        compaction = store.compact()
        while compaction.running:
            write(store)
            compaction.advance()
        assert store.disk_bytes() < 1.5 * 700 * len(rows)
    with closing(open_n1(tmp_path)) as store:
        assert dict(store.scan(OBJECTS)) | {b"new": b"1"} == rows | {b"new": b"1"}


@pytest.mark.slow
@pytest.mark.net
@pytest.mark.skipif(not shutil.which("litestream"), reason="needs litestream")
def test_litestream_replicates_a_running_node(tmp_path):
    from dynamo.embedded.pidfile import until

    data, replica = tmp_path / "ring/n1/data", f"file://{tmp_path}/replica"
    restored = tmp_path / "restored" / SQLITE_FILE

    def is_restored():
        restored.unlink(missing_ok=True)
        if subprocess.run(["litestream", "restore", "-o", restored, replica]).returncode:
            return False
        with connect(restored.parent) as copy:
            return database.stored_commits(copy) >= commits

    with dynamo.local(1, tmp_path / "ring", engine="sqlite") as ring, ring.client(timeout=30) as kv:
        pid = ring._process("n1").pid
        with subprocess.Popen(["litestream", "replicate", data / SQLITE_FILE, replica]) as process:
            try:
                for number in range(6_000):
                    kv[f"k{number}"] = os.urandom(10_000)
                commits = database.synced_commits(data)
                assert until(is_restored, 60)
            finally:
                process.terminate()
        assert ring._process("n1").pid == pid
    shutil.rmtree(data)
    restored.parent.rename(data)
    with dynamo.local(path=tmp_path / "ring") as ring, ring.client(timeout=30) as kv:
        assert sum(1 for _ in kv.scan()) == 6_000
