"""The SQLite engine: selecting it, syncing, snapshots, compaction, and detecting corruption."""

from __future__ import annotations

import fcntl
import os
import random
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from dynamo.core.base.spaces import OBJECTS
from dynamo.osutil import fsync
from dynamo.server.exit_codes import REFUSED, exit_code
from dynamo.storage import (
    StoreCorrupt,
    StoreDamaged,
    StoreError,
    StoreFailed,
    StoreLocked,
    StoreMismatch,
    StoreUnusable,
    offline,
)
from dynamo.storage.engines import ENGINE_FILE, SQLITE_FILE, engine_of, record_engine
from dynamo.storage.sqlite import compaction, corruption, database
from dynamo.storage.sqlite import offline as sqlite_offline
from tests.storage.sqlite_stores import create, open_n1
from tests.storage.writer_process import check_rows, kill, read_until, start
from tests.support.plugins.engines import ENGINES, hide_rocksdict

pytestmark = pytest.mark.thorough

PAGE = database.PAGE_BYTES


def overwrite(file, at, content):
    with file.open("r+b") as opened:
        opened.seek(at)
        opened.write(content)


def contents(path):
    return {file.name: file.read_bytes() for file in path.iterdir()}


@pytest.fixture
def large(monkeypatch):
    """Treat every database as too large to be checked in full when it is opened."""
    monkeypatch.setattr(corruption, "VERIFIED_BYTES_MAX", 0)


# --- Selecting the engine -------------------------------------------------------------------------


def test_new_directory_uses_rocksdb_only_if_it_is_installed(tmp_path, engine):
    with closing(open_n1(tmp_path, "auto")) as store:
        assert store.engine == engine
    assert (tmp_path / ENGINE_FILE).read_text() == f"{engine}\n"


@pytest.mark.parametrize("record", ["kept", "deleted", "garbled", "wrong"])
@pytest.mark.parametrize("created", ENGINES)
def test_directory_is_never_opened_by_the_other_engine(tmp_path, created, record):
    other = "sqlite" if created == "rocksdb" else "rocksdb"
    rows = create(tmp_path, 5, created)
    if record == "deleted":
        (tmp_path / ENGINE_FILE).unlink()
    elif record != "kept":
        (tmp_path / ENGINE_FILE).write_bytes(other.encode() if record == "wrong" else b"\xff\0")
    before = contents(tmp_path)
    with pytest.raises(StoreMismatch, match="change-the-engine"):
        open_n1(tmp_path, other)
    assert contents(tmp_path) == before
    with closing(open_n1(tmp_path, "auto")) as store:
        assert (store.engine, dict(store.scan(OBJECTS))) == (created, rows)


def test_rocksdb_directory_without_rocksdict_is_refused_with_the_remedies(tmp_path, monkeypatch):
    hide_rocksdict(monkeypatch)
    for name in ("CURRENT", "MANIFEST-000005", "000008.sst"):
        (tmp_path / name).write_text("written by an earlier release")
    before = contents(tmp_path)
    for use in (
        lambda: open_n1(tmp_path, "auto"),
        lambda: offline.read_space(tmp_path, OBJECTS),
        lambda: offline.open_salvage_reader(tmp_path, tmp_path / "draft"),
    ):
        with pytest.raises(StoreUnusable) as caught:
            use()
        assert exit_code(caught.value) == REFUSED
        assert "python3.14 -m venv" in str(caught.value)
        assert "empty" not in str(caught.value)
    assert contents(tmp_path) == before


def test_unknown_engines_are_refused(tmp_path):
    with pytest.raises(ValueError, match="engine must be one of"):
        open_n1(tmp_path, "lmdb")
    (tmp_path / ENGINE_FILE).write_text("lmdb\n")
    with pytest.raises(StoreMismatch, match="lmdb"):
        open_n1(tmp_path, "auto")


@pytest.mark.parametrize("stopped_after", ["record", "empty file", "header", "table"])
def test_store_opens_after_an_interrupted_creation(tmp_path, stopped_after):
    record_engine(tmp_path, "sqlite")
    if stopped_after == "empty file":
        (tmp_path / SQLITE_FILE).touch()
    elif stopped_after == "header":
        with closing(database.connect(tmp_path)) as connection:
            connection.executescript("PRAGMA auto_vacuum = 2; PRAGMA journal_mode = WAL")
    elif stopped_after == "table":
        database.open_read_write(tmp_path).close()
    with closing(open_n1(tmp_path, "auto")) as store:
        assert (store.engine, store.fresh) == ("sqlite", True)


def test_database_of_another_program_is_not_modified(tmp_path):
    with closing(sqlite3.connect(tmp_path / SQLITE_FILE)) as connection:
        connection.execute("CREATE TABLE notes (text)")
    before = (tmp_path / SQLITE_FILE).read_bytes()
    with pytest.raises(StoreUnusable):
        open_n1(tmp_path)
    assert (tmp_path / SQLITE_FILE).read_bytes() == before


def test_path_is_not_parsed_as_a_uri(tmp_path):
    path = tmp_path / "a?mode=memory#b %41 é"
    rows = create(path, 3)
    assert offline.read_space(path, OBJECTS) == ("ring", rows)
    assert list(tmp_path.iterdir()) == [path]


def test_refused_second_store_does_not_release_the_lock(tmp_path):
    script = "import sys, fcntl; fcntl.lockf(open(sys.argv[1], 'a'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    with closing(open_n1(tmp_path)):
        with pytest.raises(StoreLocked):
            open_n1(tmp_path)
        with pytest.raises(StoreLocked):
            offline.open_salvage_reader(tmp_path, tmp_path / "draft")
        done = subprocess.run(
            [sys.executable, "-c", script, tmp_path / "LOCK"], capture_output=True
        )
    assert b"BlockingIOError" in done.stderr


# --- Syncing --------------------------------------------------------------------------------------


def test_commit_syncs_the_log_and_write_does_not(tmp_path, monkeypatch):
    with closing(open_n1(tmp_path)) as store:
        inodes = []
        monkeypatch.setattr(
            "dynamo.storage.sqlite.store.sync_data", lambda fd: inodes.append(os.fstat(fd).st_ino)
        )
        store.put(OBJECTS, b"a", b"1")
        assert store.write()
        assert inodes == []
        store.commit()
        assert inodes == [(tmp_path / database.LOG_FILE).stat().st_ino]


def test_failed_sync_stops_the_store(tmp_path, monkeypatch):
    with closing(open_n1(tmp_path)) as store:
        monkeypatch.setattr("dynamo.storage.sqlite.store.sync_data", lambda _: os.fsync(1 << 20))
        store.put(OBJECTS, b"a", b"1")
        with pytest.raises(StoreFailed):
            store.commit()
    with pytest.raises(StoreFailed):
        open_n1(tmp_path)


@pytest.mark.invariant("S2")
@pytest.mark.quick
def test_commit_uses_a_full_sync_where_the_platform_has_one(tmp_path, engine, monkeypatch):
    with closing(open_n1(tmp_path, engine)) as store:
        commands = []
        macos = SimpleNamespace(F_FULLFSYNC=51, fcntl=lambda _, command: commands.append(command))
        assert fsync._fcntl is fcntl
        monkeypatch.setattr(fsync, "_fcntl", macos)
        monkeypatch.setattr(fsync, "sys", SimpleNamespace(platform="darwin"))
        for write_first in (False, True):
            store.put(OBJECTS, b"a", b"1")
            if write_first:
                store.write()
            store.commit()
        assert commands == [51, 51]


# --- Snapshots and compaction ---------------------------------------------------------------------


def test_snapshot_excludes_the_open_batch_and_later_commits(tmp_path):
    rows = create(tmp_path / "n1")
    with closing(open_n1(tmp_path / "n1")) as store:
        store.put(OBJECTS, b"open", b"1")
        snapshot = store.snapshot()
        store.delete_range(OBJECTS, b"", b"key00500")
        store.commit()
        job = store.compact()
        while pages(store):
            job.advance()
        snapshot.save(tmp_path / "copy")
        finish(job)
        assert len(list(store.scan(OBJECTS))) == 101
    with closing(open_n1(tmp_path / "copy", "auto")) as copy:
        assert (copy.engine, copy.unclean, dict(copy.scan(OBJECTS))) == ("sqlite", True, rows)


def test_the_space_is_checked_before_and_during_a_copy(tmp_path, monkeypatch):
    def require_space(remaining):
        asked.append(remaining)
        if len(asked) == 3:
            raise StoreError("choose another disk")

    create(tmp_path / "n1")
    asked = []
    monkeypatch.setattr("dynamo.storage.sqlite.snapshot._COPY_PAGES", 1)
    with closing(open_n1(tmp_path / "n1")) as store:
        with closing(store.snapshot()) as snapshot, pytest.raises(StoreError, match="another disk"):
            snapshot.save(tmp_path / "copy", require_space)
        assert store.get(OBJECTS, b"key00301")
    assert asked[1:] == [asked[0] - PAGE, asked[0] - 2 * PAGE]


@pytest.mark.usefixtures("large")
def test_copy_of_a_corrupt_database_is_reported(tmp_path):
    rows = create(tmp_path / "n1")
    file = tmp_path / "n1" / SQLITE_FILE
    overwrite(file, file.read_bytes().index(rows[b"key00301"]), b"\0\0\0\0")
    with closing(open_n1(tmp_path / "n1")) as store, pytest.raises(StoreError, match="checksum"):
        store.checkpoint(tmp_path / "copy")


@pytest.mark.parametrize("replacement", [None, b"tombstone"])
def test_compaction_returns_the_space_of_deleted_and_shrunken_rows(tmp_path, replacement):
    rows = {b"%05d" % number: bytes(1_000) for number in range(3_000)}
    with closing(open_n1(tmp_path)) as store:
        for key, value in rows.items():
            store.put(OBJECTS, key, value)
        store.commit()
        for key in list(rows)[:2_700]:
            if replacement is None:
                store.delete(OBJECTS, key)
                del rows[key]
            else:
                store.put(OBJECTS, key, replacement)
                rows[key] = replacement
        store.commit()
        assert store.disk_bytes() > 3_000_000
        store.put(OBJECTS, b"open", b"1")
        finish(store.compact())
        assert store.disk_bytes() < 700_000
        assert dict(store.scan(OBJECTS)) == rows | {b"open": b"1"}


def finish(job):
    while job.running:
        job.advance()
    assert not job.error


def pages(store, counter="freelist_count"):
    return store._db.execute(f"PRAGMA {counter}").fetchone()[0]


@pytest.fixture
def sparse(tmp_path, monkeypatch):
    """A store with 2 MB of rows among 30 MB of free pages. Each step is one transaction."""
    monkeypatch.setattr(compaction, "STEP_S", 0)
    rng = random.Random(2)
    rows = {b"%03d" % number: rng.randbytes(100_000) for number in range(320)}
    with closing(open_n1(tmp_path / "n1")) as store:
        for key, value in rows.items():
            store.put(OBJECTS, key, value)
        store.commit()
        for key in rng.sample(sorted(rows), 300):
            store.delete(OBJECTS, key)
            del rows[key]
        store.commit()
        yield store, rows


def add_padding(store):
    job = store.compact()
    while pages(store) > compaction.FREE_PAGES_MAX:
        job.advance()
    return job


def test_compaction_shrinks_the_file_only_while_the_free_list_is_short(sparse):
    store, rows = sparse
    assert pages(store) > 3 * compaction.FREE_PAGES_MAX
    size = pages(store, "page_count")
    job = store.compact()
    assert pages(store, "page_count") == size
    while job.running:
        free, size = pages(store), pages(store, "page_count")
        job.advance()
        assert pages(store, "page_count") <= size
        assert pages(store, "page_count") == size or free <= compaction.FREE_PAGES_MAX
    assert (job.error, store.disk_bytes() < 2_200_000) == ("", True)
    assert dict(store.scan(OBJECTS)) == rows
    database.verify(store._db, 0, in_full=True)


def test_puts_during_a_compaction_reuse_the_padding(sparse):
    store, rows = sparse
    size = pages(store, "page_count")
    job = add_padding(store)
    for number in range(120):
        rows[b"new%d" % number] = bytes(200_000)
        store.put(OBJECTS, b"new%d" % number, bytes(200_000))
        store.write()
        job.advance()
        assert pages(store, "page_count") <= size
    finish(job)
    assert dict(store.scan(OBJECTS)) == rows


def test_padding_is_freed_after_a_restart_and_in_a_copy(sparse, tmp_path):
    store, rows = sparse
    free = pages(store)
    add_padding(store)
    store.checkpoint(tmp_path / "copy")
    store.close(clean=False)
    for name in ("n1", "copy"):
        with closing(open_n1(tmp_path / name)) as reopened:
            assert (pages(reopened), dict(reopened.scan(OBJECTS))) == (free, rows)


def test_padding_that_a_full_disk_kept_is_freed_by_the_next_compaction(sparse):
    def execute(statement):
        error = sqlite3.OperationalError("database or disk is full")
        error.sqlite_errorcode = sqlite3.SQLITE_FULL
        raise error

    store, rows = sparse
    add_padding(store)
    store._compaction = None
    compaction.drop_padding(SimpleNamespace(execute=execute))
    finish(store.compact())
    assert store.disk_bytes() < 2_200_000
    assert dict(store.scan(OBJECTS)) == rows


def test_salvage_ignores_padding(sparse, tmp_path):
    store, rows = sparse
    add_padding(store)
    store.close()
    DAMAGE["header"](tmp_path / "n1" / SQLITE_FILE)
    with offline.open_salvage_reader(tmp_path / "n1", tmp_path / "draft") as reader:
        assert (dict(reader.rows(OBJECTS)), reader.gaps) == (rows, [])


def test_compaction_waits_for_a_snapshot_instead_of_growing_the_log(sparse, tmp_path):
    store, rows = sparse
    store._db.executescript("PRAGMA wal_checkpoint(TRUNCATE); BEGIN")
    with closing(store.snapshot()):
        job = store.compact()
        for _ in range(1_000):
            job.advance()
        assert job.running
        assert (tmp_path / "n1" / database.LOG_FILE).stat().st_size < 21 << 20
    finish(job)
    assert store.disk_bytes() < 2_200_000
    assert dict(store.scan(OBJECTS)) == rows


def test_log_stays_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr("dynamo.storage.sqlite.store.LOG_BYTES", 100 * PAGE)
    with closing(open_n1(tmp_path)) as store:
        for number in range(200):
            store.get(OBJECTS, b"absent")
            next(store.scan(OBJECTS), None)  # an unfinished scan must not pin the log
            store.put(OBJECTS, b"%d" % number, bytes(20_000))
            store.write()
        assert (tmp_path / database.LOG_FILE).stat().st_size < 130 * PAGE


# --- Corruption -----------------------------------------------------------------------------------

DAMAGE = {
    "header": lambda file: overwrite(file, 0, bytes(100)),
    "format": lambda file: overwrite(file, 47, b"\x44"),
    "write version": lambda file: overwrite(file, 18, b"\x06"),
    "schema": lambda file: overwrite(file, file.read_bytes().index(b"value_sum"), b"w"),
    "page": lambda file: overwrite(file, 12 * PAGE, bytes(PAGE)),
    "key": lambda file: overwrite(file, file.read_bytes().index(b"key00301"), b"j"),
    "truncated": lambda file: os.truncate(file, file.stat().st_size - 3 * PAGE),
    "emptied": lambda file: os.truncate(file, 0),
    "deleted": os.unlink,
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_corrupt_database_is_refused_and_kept(tmp_path, damage):
    create(tmp_path)
    file = tmp_path / SQLITE_FILE
    DAMAGE[damage](file)
    before = file.exists() and file.read_bytes()
    for _ in range(2):
        with pytest.raises(StoreDamaged, match=r"dynamo salvage .* `dynamo restore`"):
            open_n1(tmp_path, "auto")
    assert (file.exists() and file.read_bytes()) == before


@pytest.mark.usefixtures("large")
def test_corruption_found_by_a_read_stops_the_store_until_a_full_check_passes(tmp_path):
    rows = create(tmp_path)
    file = tmp_path / SQLITE_FILE
    at = file.read_bytes().index(rows[b"key00301"])
    overwrite(file, at, b"\0\0\0\0")
    with closing(open_n1(tmp_path)) as store:
        assert store.get(OBJECTS, b"key00005") == rows[b"key00005"]
        with pytest.raises(StoreCorrupt):
            store.get(OBJECTS, b"key00301")
        with pytest.raises(StoreFailed):
            store.get(OBJECTS, b"key00005")
    with pytest.raises(StoreDamaged):
        open_n1(tmp_path)
    overwrite(file, at, rows[b"key00301"])  # as after a transient read error
    with closing(open_n1(tmp_path)) as store:
        assert dict(store.scan(OBJECTS)) == rows


READS = {
    "get": lambda store, keys: {key: store.get(OBJECTS, key) for key in keys},
    "scan": lambda store, keys: dict(store.scan(OBJECTS, keys[0], keys[-1] + b"\0")),
    "reverse": lambda store, keys: dict(store.scan_reverse(OBJECTS, keys[0], keys[-1] + b"\0")),
}


@pytest.mark.usefixtures("large")
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("first_letter", [b"a", b"z"])
def test_corrupt_key_in_the_index_does_not_hide_any_row(tmp_path, first_letter, read):
    rows = create(tmp_path / "n1", 300)
    content = (tmp_path / "n1" / SQLITE_FILE).read_bytes()
    for number in range(1, 300, 37):
        key, path = b"key%05d" % number, shutil.copytree(tmp_path / "n1", tmp_path / f"{number}")
        (path / SQLITE_FILE).write_bytes(content.replace(key, first_letter + key[1:]))
        for keys in ([key], [b"key%05d" % (number + 1)], [b"key%05d" % (number - 1)]):
            (path / corruption.CHECK_MARKER).unlink(missing_ok=True)
            try:
                with closing(open_n1(path)) as store:
                    result = READS[read](store, keys)
            except StoreCorrupt, StoreDamaged:
                continue
            assert keys != [key]
            assert result == {keys[0]: rows[keys[0]]}


def test_random_corruption_is_detected_or_harmless_and_salvage_invents_nothing(tmp_path):
    rows, rng, detected = create(tmp_path / "n1", 300), random.Random(2), 0
    size = (tmp_path / "n1" / SQLITE_FILE).stat().st_size
    for trial in range(150):
        path = shutil.copytree(tmp_path / "n1", tmp_path / f"{trial}")
        at = rng.randrange(size)
        if trial % 2:  # the header of a page or of the file
            at = at // PAGE * PAGE + rng.randrange(24) if trial % 4 == 1 else rng.randrange(120)
        byte = (path / SQLITE_FILE).read_bytes()[at]
        overwrite(path / SQLITE_FILE, at, bytes([byte ^ 1 << rng.randrange(8)]))
        try:
            with closing(open_n1(path)) as store:
                assert dict(store.scan(OBJECTS)) == rows, at
        except StoreDamaged:
            detected += 1
            with offline.open_salvage_reader(path, tmp_path / f"draft{trial}") as reader:
                salvaged = dict(reader.rows(OBJECTS))
                assert salvaged.items() <= rows.items(), at
                assert salvaged == rows or reader.gaps, at
    assert detected > 60


@pytest.mark.parametrize("damage", ["flipped", "truncated", "deleted"])
def test_synced_commits_missing_from_the_log_are_detected(tmp_path, monkeypatch, damage):
    hide_rocksdict(monkeypatch)
    process = start(tmp_path / "n1", "fsync", "stop-after")
    read_until(process, "5")
    kill(process)
    log = tmp_path / "n1" / database.LOG_FILE
    at = log.stat().st_size * 2 // 3
    if damage == "flipped":
        overwrite(log, at, b"\x55" * 9)
    else:
        os.truncate(log, at) if damage == "truncated" else log.unlink()
    with pytest.raises(StoreDamaged, match="synced transactions are missing"):
        open_n1(tmp_path / "n1")
    with offline.open_salvage_reader(tmp_path / "n1", tmp_path / "draft") as reader:
        assert reader.is_partial
        batches = check_rows(SimpleNamespace(scan=reader.rows), [])
    assert batches == set(range(len(batches)))
    assert bool(batches) == (damage != "deleted")


@pytest.mark.invariant("S1")
@pytest.mark.quick
def test_torn_write_that_was_not_synced_is_dropped_whole(tmp_path):
    with closing(open_n1(tmp_path / "n1")) as store:
        store.put(OBJECTS, b"synced", b"1")
        store.commit()
        store.put(OBJECTS, b"torn", bytes(20_000))
        store.write()
        copy = shutil.copytree(tmp_path / "n1", tmp_path / "copy")
    os.truncate(copy / database.LOG_FILE, (copy / database.LOG_FILE).stat().st_size - 100)
    with closing(open_n1(copy)) as store:
        assert list(store.scan(OBJECTS)) == [(b"synced", b"1")]


def test_quarantine_keeps_every_database_up_to_a_limit(tmp_path):
    for number in range(corruption.QUARANTINED_MAX + 1):
        create(tmp_path, 5)
        DAMAGE["header"](tmp_path / SQLITE_FILE)
        before = (tmp_path / SQLITE_FILE).read_bytes()
        if number == corruption.QUARANTINED_MAX:
            with pytest.raises(StoreDamaged, match="Replace the disk"):
                corruption.quarantine(tmp_path)
            kept = tmp_path
        else:
            kept = corruption.quarantine(tmp_path)
            with closing(open_n1(tmp_path, "auto")) as store:
                assert (store.engine, store.fresh) == ("sqlite", True)
        assert (engine_of(kept), (kept / SQLITE_FILE).read_bytes()) == ("sqlite", before)


# --- Salvage --------------------------------------------------------------------------------------


@pytest.mark.parametrize("damage", DAMAGE)
def test_salvage_recovers_what_is_readable_and_reports_the_rest(tmp_path, damage):
    rows = create(tmp_path / "n1")
    DAMAGE[damage](tmp_path / "n1" / SQLITE_FILE)
    before = contents(tmp_path / "n1")
    (tmp_path / "scratch").mkdir()
    with offline.open_salvage_reader(tmp_path / "n1", tmp_path / "scratch/draft") as reader:
        salvaged, is_complete = dict(reader.rows(OBJECTS)), not reader.gaps
        offline.write_store(reader, tmp_path / "new", "sqlite", lambda rows: None)
    assert contents(tmp_path / "n1") == before
    assert salvaged.items() <= rows.items()
    assert is_complete == (salvaged == rows)
    if damage in ("header", "format", "write version", "schema"):
        assert is_complete
    assert len(salvaged) > 400 or damage in ("emptied", "deleted")
    with closing(open_n1(tmp_path / "new", "auto")) as store:
        losses = []
        store.report_losses(lambda *loss: losses.append(loss))
        assert (store.unclean, dict(store.scan(OBJECTS))) == (True, salvaged)
    for key in rows.keys() - salvaged.keys():
        assert any(x == OBJECTS and a <= key and (b is None or key < b) for x, a, b in losses)


@pytest.mark.parametrize("listed_max", [1_000, 2])
def test_salvage_loses_only_the_rows_of_an_unreadable_page(tmp_path, monkeypatch, listed_max):
    monkeypatch.setattr(sqlite_offline, "GAPS_MAX", listed_max)
    rows = create(tmp_path / "n1")
    file = tmp_path / "n1" / SQLITE_FILE
    content = file.read_bytes()
    at = content.rindex(rows[b"key00301"]) // PAGE * PAGE
    lost = {key for key, value in rows.items() if value[:60] in content[at : at + PAGE]}
    overwrite(file, at, bytes(PAGE))
    with offline.open_salvage_reader(tmp_path / "n1", tmp_path / "draft") as reader:
        assert dict(reader.rows(OBJECTS)).keys() == rows.keys() - lost
        assert (reader.count_lost(), reader.is_partial) == (len(lost), False)
        ranges = [each for each in reader.missing() if each.space == OBJECTS]
    assert len(ranges) == (len(lost) if listed_max > len(lost) else 1)
