"""The store contract, tested on every engine.

`die` simulates a crash with an unclean close: uncommitted rows are lost, and no clean shutdown is
recorded. test_storage_crash.py kills real processes.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from dynamo.core.base import spaces
from dynamo.core.base.spaces import HINTS, IDS, META, OBJECTS
from dynamo.storage import (
    MemoryStore,
    Store,
    StoreError,
    StoreFailed,
    StoreLocked,
    StoreMismatch,
    file_identity,
    offline,
    open_store,
    runs,
)
from dynamo.storage.contract import PAGE_BYTES, PAGE_ROWS
from tests.storage.rows import fill, keys, rows
from tests.support.plugins.engines import ENGINES, on_each_engine


class Disk:
    """A store and its directory, so that a test can crash and reopen any engine."""

    def __init__(self, engine: str, path: Path) -> None:
        self.engine = engine
        self.path = path
        self.store: Store = self._open()

    def _open(self) -> Store:
        if self.engine == "memory":
            return open_store(self.path, "memory", "ring", "n1")
        return open_store(self.path, "fsync", "ring", "n1", engine=self.engine)

    def die(self) -> Store:
        """Simulate a crash and reopen the store on the same disk."""
        self.store.close(clean=False)
        return self._again()

    def restart(self) -> Store:
        self.store.close()
        return self._again()

    def _again(self) -> Store:
        if isinstance(self.store, MemoryStore):
            self.store.crash()
        else:
            self.store = self._open()
        return self.store

    def break_commits(self) -> None:
        if isinstance(self.store, MemoryStore):
            self.store.disk_fails = True
        else:
            break_database(self.store, "write")


def break_database(store: Any, *calls: str) -> None:
    """Make the database methods in `calls` fail as the engine does on an I/O error."""
    is_sqlite = store.engine == "sqlite"
    if is_sqlite:
        calls = tuple({"write": "executemany", "get": "execute"}[call] for call in calls)

    class Broken:
        def __init__(self, below: Any) -> None:
            self._below = below

        def __getattr__(self, name: str) -> Any:
            if name in calls:
                return self._fail
            return getattr(self._below, name)

        def _fail(self, *_: Any) -> None:
            kind = sqlite3.OperationalError if is_sqlite else Exception
            raise kind("IO error: While fdatasync: Input/output error")

    store._db = Broken(store._db)
    if not is_sqlite:
        store._rows = Broken(store._rows)


@pytest.fixture(params=["memory", *ENGINES])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Disk]:
    disk = Disk(request.param, tmp_path / "n1")
    yield disk
    disk.store.close(clean=False)


# --- Reads, writes, batches ----------------------------------------------------------------------


def test_a_read_sees_the_open_batch(disk: Disk) -> None:
    store = disk.store
    assert store.get(OBJECTS, b"a") is None
    store.put(OBJECTS, b"a", b"1")
    assert store.get(OBJECTS, b"a") == b"1"
    store.commit()
    store.put(OBJECTS, b"a", b"2")
    assert store.get(OBJECTS, b"a") == b"2"
    store.delete(OBJECTS, b"a")
    assert store.get(OBJECTS, b"a") is None
    store.commit()
    assert store.get(OBJECTS, b"a") is None


def test_spaces_are_isolated_from_each_other(disk: Disk) -> None:
    for space in spaces.ALL:
        disk.store.put(space, b"\xff\xff", bytes([space]))
        disk.store.put(space, b"", b"empty key")
    disk.store.commit()
    for space in spaces.ALL:
        assert rows(disk.store, space) == [(b"", b"empty key"), (b"\xff\xff", bytes([space]))]
    disk.store.delete_range(HINTS, b"", None)
    disk.store.commit()
    assert rows(disk.store, HINTS) == []
    assert all(len(rows(disk.store, space)) == 2 for space in spaces.ALL if space != HINTS)


def test_empty_value_is_distinct_from_a_missing_key(disk: Disk) -> None:
    disk.store.put(IDS, b"id", b"")
    assert disk.store.get(IDS, b"id") == b""
    disk.store.commit()
    assert disk.store.get(IDS, b"id") == b""
    assert rows(disk.store, IDS) == [(b"id", b"")]


def test_mutable_bytes_are_rejected(disk: Disk) -> None:
    with pytest.raises(AssertionError):
        disk.store.put(OBJECTS, b"a", bytearray(b"1"))  # type: ignore[arg-type]


def test_crash_loses_only_the_open_batch(disk: Disk) -> None:
    fill(disk.store, b"a", b"b", b"c")
    disk.store.commit()
    disk.store.put(OBJECTS, b"a", b"new")
    disk.store.put(OBJECTS, b"a", b"newer")
    disk.store.delete(OBJECTS, b"b")
    disk.store.put(OBJECTS, b"d", b"1")
    disk.store.delete_range(OBJECTS, b"c", None)
    assert rows(disk.store) == [(b"a", b"newer")]
    store = disk.die()
    assert rows(store) == [(b"a", b"=a"), (b"b", b"=b"), (b"c", b"=c")]


def test_a_clean_close_keeps_the_open_batch(disk: Disk) -> None:
    fill(disk.store, b"a")
    store = disk.restart()
    assert rows(store) == [(b"a", b"=a")]


def test_close_is_idempotent_and_later_calls_raise(disk: Disk) -> None:
    unfinished = disk.store.scan(OBJECTS)
    disk.store.close()
    disk.store.close()
    for call in every_call(disk.store):
        with pytest.raises(StoreError, match="closed"):
            call()
    with pytest.raises(StoreError, match="closed"):
        next(unfinished)


def every_call(store: Store) -> list[Callable[[], Any]]:
    return [
        lambda: store.get(OBJECTS, b"a"),
        lambda: store.put(OBJECTS, b"a", b"1"),
        lambda: store.delete(OBJECTS, b"a"),
        lambda: store.delete_range(OBJECTS, b"a", b"b"),
        lambda: store.scan(OBJECTS),
        lambda: store.commit(),
    ]


# --- Scans and ranges ----------------------------------------------------------------------------


def test_scan_merges_the_open_batch_with_committed_rows_in_byte_order(disk: Disk) -> None:
    fill(disk.store, b"b", b"d", b"f", b"\xff")
    disk.store.commit()
    fill(disk.store, b"a", b"e", b"g")
    disk.store.put(OBJECTS, b"d", b"new")
    disk.store.delete(OBJECTS, b"f")
    assert keys(disk.store) == [b"a", b"b", b"d", b"e", b"g", b"\xff"]
    assert rows(disk.store, start=b"d", end=b"g") == [(b"d", b"new"), (b"e", b"=e")]
    assert keys(disk.store, limit=2) == [b"a", b"b"]
    assert keys(disk.store, start=b"c", limit=1) == [b"d"]
    assert keys(disk.store, limit=0) == []
    assert keys(disk.store, start=b"d", end=b"d") == keys(disk.store, start=b"e", end=b"d") == []


def test_a_scan_of_many_pages_misses_and_repeats_nothing(disk: Disk) -> None:
    names = [b"%05d" % number for number in range(3 * PAGE_ROWS)]
    fill(disk.store, *names[::2])
    disk.store.commit()
    fill(disk.store, *names[1::2])
    assert keys(disk.store) == names
    assert keys(disk.store, limit=PAGE_ROWS) == names[:PAGE_ROWS]
    assert keys(disk.store, limit=PAGE_ROWS + 1) == names[: PAGE_ROWS + 1]


def test_scan_end_bound_survives_memory_reuse(disk: Disk) -> None:
    names = [b"%05d" % number for number in range(50)]
    fill(disk.store, *names)
    disk.store.commit()
    for count in range(50):
        scanned = []
        for key, _ in disk.store.scan(OBJECTS, end=b"%05d" % count):
            scanned.append(key)
            bytes(bytearray(b"\0%05d" % (99 - count)))  # may reuse the memory of the bound
        assert scanned == names[:count]


def test_a_page_of_big_values_ends_early(disk: Disk) -> None:
    big = bytes(PAGE_BYTES // 2 + 1)
    for name in (b"a", b"b", b"c", b"d"):
        disk.store.put(OBJECTS, name, big)
    disk.store.commit()
    scan = disk.store.scan(OBJECTS)
    assert next(scan)[0] == b"a"
    disk.store.put(OBJECTS, b"b", b"on the page already read")
    disk.store.put(OBJECTS, b"c", b"beyond it")
    assert [value for _, value in scan] == [big, b"beyond it", big]


def test_a_scan_may_delete_what_it_visits(disk: Disk) -> None:
    fill(disk.store, *(b"%05d" % number for number in range(2 * PAGE_ROWS + 7)))
    disk.store.commit()
    seen = 0
    for key, _ in disk.store.scan(OBJECTS):
        disk.store.delete(OBJECTS, key)
        seen += 1
        if seen % 100 == 0:
            disk.store.commit()
    assert seen == 2 * PAGE_ROWS + 7
    assert rows(disk.store) == []


def test_deleted_range_disappears_immediately_and_can_be_rewritten(disk: Disk) -> None:
    fill(disk.store, b"a", b"b", b"c", b"d")
    disk.store.commit()
    disk.store.put(OBJECTS, b"bb", b"in the batch, before the drop")
    disk.store.delete_range(OBJECTS, b"b", b"d")
    disk.store.put(OBJECTS, b"c", b"after the drop")
    for _ in ("open", "committed"):
        assert rows(disk.store) == [(b"a", b"=a"), (b"c", b"after the drop"), (b"d", b"=d")]
        assert disk.store.get(OBJECTS, b"b") is None
        assert disk.store.get(OBJECTS, b"bb") is None
        assert disk.store.get(OBJECTS, b"c") == b"after the drop"
        disk.store.commit()
    disk.store.delete_range(OBJECTS, b"d", b"a")
    assert len(rows(disk.store)) == 3


def test_open_ended_range_delete_removes_the_last_partition(disk: Disk) -> None:
    fill(disk.store, b"\xff\xfe", b"\xff\xff", b"\xff\xff\xff\xff")
    disk.store.delete_range(OBJECTS, b"\xff\xff", None)
    assert keys(disk.store) == [b"\xff\xfe"]
    disk.store.commit()
    assert keys(disk.store) == [b"\xff\xfe"]


# --- Against a naive model -----------------------------------------------------------------------


class Model:
    """A naive store: one dict of committed rows and one of visible rows."""

    def __init__(self) -> None:
        self.committed: dict[tuple[int, bytes], bytes] = {}
        self.seen = dict(self.committed)

    def drop(self, space: int, start: bytes, end: bytes | None) -> None:
        for at, key in list(self.seen):
            if at == space and start <= key and (end is None or key < end):
                del self.seen[at, key]

    def rows(self, space: int, start: bytes, end: bytes | None, limit: int | None) -> list[Any]:
        scanned = sorted(
            (key, value)
            for (at, key), value in self.seen.items()
            if at == space and start <= key and (end is None or key < end)
        )
        return scanned[:limit]


@pytest.mark.parametrize("seed", range(12))
def test_random_histories_agree_with_the_model(disk: Disk, seed: int) -> None:
    rng, model = random.Random(seed), Model()
    for step in range(400):
        play(rng, model, disk, step)
    for space in (OBJECTS, HINTS):
        assert rows(disk.store, space) == model.rows(space, b"", None, None)


def play(rng: random.Random, model: Model, disk: Disk, step: int) -> None:
    store = disk.store
    space, key = rng.choice((OBJECTS, HINTS)), some_key(rng)
    start, end = some_key(rng), rng.choice((None, some_key(rng)))
    act = rng.choices(
        ("put", "delete", "drop", "get", "scan", "commit", "die", "restart"),
        weights=(40, 12, 2, 20, 10, 8, 1, 0.5),
    )[0]
    if act == "put":
        model.seen[space, key] = value = b"%d" % step
        store.put(space, key, value)
    elif act == "delete":
        model.seen.pop((space, key), None)
        store.delete(space, key)
    elif act == "drop":
        model.drop(space, start, end)
        store.delete_range(space, start, end)
    elif act == "get":
        assert store.get(space, key) == model.seen.get((space, key))
    elif act == "scan":
        limit = rng.choice((None, 1, 5))
        scanned = rows(store, space, start=start, end=end, limit=limit)
        assert scanned == model.rows(space, start, end, limit)
    elif act == "die":
        disk.die()
        model.seen = dict(model.committed)
    else:
        store.commit() if act == "commit" else disk.restart()
        model.committed = dict(model.seen)


def some_key(rng: random.Random) -> bytes:
    return bytes(rng.choices(b"\x00a\xff", k=rng.randrange(4)))


# --- A commit that fails -------------------------------------------------------------------------


@pytest.mark.invariant("S3")
def test_failed_commit_makes_all_later_calls_fail(disk: Disk) -> None:
    fill(disk.store, b"a")
    disk.store.commit()
    fill(disk.store, b"b")
    disk.break_commits()
    with pytest.raises(StoreFailed):
        disk.store.commit()
    for call in every_call(disk.store):
        with pytest.raises(StoreFailed):
            call()
    disk.store.close()  # does not raise: the first error is the one to report


@on_each_engine
def test_failed_store_cannot_be_reopened_in_the_same_process(tmp_path: Path) -> None:
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    break_database(store, "write")
    store.put(OBJECTS, b"a", b"1")
    with pytest.raises(StoreFailed, match="Input/output error"):
        store.commit()
    store.close()
    with pytest.raises(StoreFailed, match="Input/output error"):
        open_store(tmp_path / "n1", "fsync", "ring", "n1")


@on_each_engine
def test_close_raises_if_its_final_write_fails(tmp_path: Path) -> None:
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    break_database(store, "write")
    store.put(OBJECTS, b"a", b"1")
    with pytest.raises(StoreFailed):
        store.close()


@pytest.mark.invariant("S3")
@on_each_engine
def test_read_error_fails_the_store_instead_of_returning_none(tmp_path: Path) -> None:
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    break_database(store, "get")
    with pytest.raises(StoreFailed):
        store.get(OBJECTS, b"a")
    with pytest.raises(StoreFailed):
        store.commit()
    store.close()


# --- Opening -------------------------------------------------------------------------------------


def test_store_is_not_fresh_when_reopened_after_a_commit(disk: Disk) -> None:
    assert (disk.store.fresh, disk.store.unclean) == (True, False)
    fill(disk.store, b"a")
    disk.store.commit()
    assert disk.store.fresh
    store = disk.die()
    assert (store.fresh, store.unclean) == (False, False)


def test_store_that_never_committed_stays_fresh(disk: Disk) -> None:
    store = disk.die()
    assert store.fresh
    store = disk.restart()
    assert store.fresh
    fill(store, b"a")
    store.commit()
    assert not disk.restart().fresh


@on_each_engine
def test_wiped_directory_is_fresh_again(tmp_path: Path) -> None:
    path = tmp_path / "n1"
    store = open_store(path, "fsync", "ring", "n1")
    store.put(OBJECTS, b"a", b"1")
    store.close()
    shutil.rmtree(path)
    store = open_store(path, "fsync", "ring", "n1")
    assert store.fresh
    assert store.get(OBJECTS, b"a") is None
    store.close()


@on_each_engine
def test_directory_is_created_with_parents_and_mode_700(tmp_path: Path) -> None:
    path = tmp_path / "data" / "ring" / "n1"
    open_store(path, "fsync", "ring", "n1").close()
    assert path.stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(
    ("cluster", "node", "said"),
    [
        ("other", "n1", "belongs to cluster 'ring', not to 'other'"),
        ("ring", "n2", "belongs to node 'n1', not to 'n2'"),
    ],
)
@on_each_engine
def test_the_directory_of_another_node_is_refused(
    tmp_path: Path, cluster: str, node: str, said: str
) -> None:
    open_store(tmp_path / "n1", "fsync", "ring", "n1").close()
    with pytest.raises(StoreMismatch, match=said):
        open_store(tmp_path / "n1", "fsync", cluster, node)
    open_store(tmp_path / "n1", "fsync", "ring", "n1").close()  # the refusal left it unlocked


@on_each_engine
@pytest.mark.parametrize("earlier", [1, 2])
def test_a_store_gets_the_current_format_when_it_is_opened(tmp_path: Path, earlier: int) -> None:
    identity = {"format": earlier, "cluster": "ring", "node": "n1"}
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    store.put(META, b"store.identity", json.dumps(identity).encode())
    store.close()
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    assert json.loads(store.get(META, b"store.identity") or b"") == identity | {"format": 3}
    store.close()


@on_each_engine
def test_a_raised_format_is_committed_with_its_batch_and_kept(tmp_path: Path) -> None:
    for is_raised, expected in ((False, 3), (True, 3), (False, 4)):
        store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
        assert json.loads(store.get(META, b"store.identity") or b"")["format"] == expected
        if is_raised:
            store.raise_format()
            store.commit(sync=True)
        store.close()
    offline.reassign(tmp_path / "n1", "other", "n2", {})
    rows = offline.read_space(tmp_path / "n1", META)[1]
    assert json.loads(rows[b"store.identity"])["format"] == 4


@on_each_engine
def test_a_newer_format_is_refused(tmp_path: Path) -> None:
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    identity = json.loads(store.get(META, b"store.identity") or b"")
    store.put(META, b"store.identity", json.dumps({**identity, "format": 5}).encode())
    store.close()
    with pytest.raises(
        StoreMismatch, match=r"format 5, but this version reads only up to 4.*newer"
    ):
        open_store(tmp_path / "n1", "fsync", "ring", "n1")


@on_each_engine
def test_open_directory_is_locked(tmp_path: Path) -> None:
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    with pytest.raises(StoreLocked, match=f"process {os.getpid()}"):
        open_store(tmp_path / "n1", "fsync", "ring", "n1")
    store.close()
    open_store(tmp_path / "n1", "fsync", "ring", "n1").close()


@on_each_engine
def test_an_unfinished_scan_does_not_keep_the_directory_locked(tmp_path: Path) -> None:
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    fill(store, b"a", b"b")
    scan = store.scan(OBJECTS)
    assert next(scan) == (b"a", b"=a")
    store.close()
    open_store(tmp_path / "n1", "fsync", "ring", "n1").close()


@on_each_engine
def test_file_in_place_of_the_directory_gives_a_clear_error(tmp_path: Path) -> None:
    (tmp_path / "n1").write_text("a file")
    with pytest.raises(StoreError, match="is a file"):
        open_store(tmp_path / "n1", "fsync", "ring", "n1")
    with pytest.raises(StoreError, match="cannot create"):
        open_store(tmp_path / "n1" / "below", "fsync", "ring", "n1")


@on_each_engine
def test_directory_without_permission_gives_a_clear_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "access", lambda *_: False)  # root may write anywhere
    with pytest.raises(StoreError, match="cannot be read and written"):
        open_store(tmp_path, "fsync", "ring", "n1")


@on_each_engine
def test_invalid_durability_arguments_raise_value_error(tmp_path: Path) -> None:
    for path, durability in ((tmp_path, "sometimes"), (None, "fsync"), (tmp_path, "interval")):
        with pytest.raises(ValueError, match="durability"):
            open_store(path, durability, "ring", "n1")


# --- Durability "interval" -----------------------------------------------------------------------


class Clock:
    def __init__(self) -> None:
        self.now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def open_interval(path: Path, clock: Clock) -> Any:
    return open_store(path, "interval", "ring", "n1", interval_ms=1000, monotonic=clock)


def count_syncs(store: Any) -> list[str]:
    """Return a list that records every sync and write to the database from now on."""
    seen: list[str] = []

    apply, sync_log = store._apply, store._sync_log

    def on_apply(deleted: Any, changes: Any, sync: bool) -> None:
        before = len(seen)
        apply(deleted, changes, sync)
        seen[before:] = ["sync" if sync else "write"]

    def on_sync_log() -> None:
        seen.append("flush")
        sync_log()

    store._apply, store._sync_log = on_apply, on_sync_log
    return seen


@pytest.mark.invariant("S2")
@on_each_engine
def test_interval_store_syncs_once_per_interval_and_on_request(tmp_path: Path) -> None:
    clock = Clock()
    store = open_interval(tmp_path / "n1", clock)
    seen = count_syncs(store)
    story = [
        (0.0, True, False, "sync"),  # the last sync was long ago
        (0.5, True, False, "write"),
        (0.4, False, False, None),  # nothing new, nothing due
        (0.2, False, False, "flush"),  # the row written 0.6 s ago is due, even without a new write
        (5.0, False, False, None),  # everything is synced
        (0.0, True, False, "sync"),
        (0.1, True, True, "sync"),
        (0.5, True, False, "write"),
        (0.1, False, True, "flush"),
    ]
    for number, (passed_s, write, requested, expected) in enumerate(story):
        clock.now_s += passed_s
        if write:
            store.put(OBJECTS, b"%d" % number, b"1")
        store.commit(sync=requested)
        assert (seen.pop() if seen else None) == expected, number
        assert not seen
    store.close()


@on_each_engine
def test_fsync_store_syncs_every_non_empty_batch(tmp_path: Path) -> None:
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    seen = count_syncs(store)
    store.commit()
    assert seen == []
    for number in range(3):
        store.put(OBJECTS, b"%d" % number, b"1")
        store.commit()
    assert seen == ["sync"] * 3
    store.close()


@pytest.mark.parametrize(
    ("durability", "clean", "rebooted", "unclean"),
    [
        ("interval", True, True, False),
        ("interval", False, False, False),
        ("interval", False, True, True),
        ("fsync", True, True, False),
        ("fsync", False, True, False),
    ],
)
@on_each_engine
def test_only_a_machine_crash_with_interval_durability_is_unclean(
    tmp_path: Path, durability: str, clean: bool, rebooted: bool, unclean: bool, monkeypatch
) -> None:
    store = open_store(tmp_path / "n1", durability, "ring", "n1", monotonic=Clock())
    fill(store, b"a")
    store.commit()
    store.close(clean=clean)
    if rebooted:
        monkeypatch.setattr(runs, "boot_id", lambda: "another start of the machine")
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    assert (store.unclean, store.fresh) == (unclean, False)
    store.close()


@on_each_engine
def test_unclean_flag_persists_until_the_next_write(tmp_path: Path, monkeypatch) -> None:
    store = open_interval(tmp_path / "n1", Clock())
    fill(store, b"a")
    store.commit()
    store.close(clean=False)
    monkeypatch.setattr(runs, "boot_id", lambda: "another start of the machine")
    for clean in (False, True):
        store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
        store.commit()  # an empty commit does not clear the flag
        store.close(clean=clean)
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    assert store.unclean
    store.put(META, b"actors", b"retired")
    store.commit()
    store.close(clean=False)
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    assert not store.unclean
    store.close()


def a_broken_run(path: Path) -> None:
    """Write a batch to the operating system, and crash before it is synced."""
    store = open_store(path, "fsync", "ring", "n1")
    fill(store, b"a")
    assert store.write()
    assert not store.write(), "nothing is left to write"
    store.close(clean=False)


@on_each_engine
def test_unsynced_write_is_suspect_only_after_a_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    a_broken_run(tmp_path / "n1")
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    assert (store.may_have_lost_unsynced, len(rows(store, OBJECTS))) == (False, 1), (
        "only the process crashed"
    )
    store.close(clean=False)

    monkeypatch.setattr(runs, "boot_id", lambda: "another start of the machine")
    for clean in (False, True):
        store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
        assert (store.may_have_lost_unsynced, store.unclean) == (True, False)
        store.close(clean=clean)  # without a write, the flag persists
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    store.put(META, b"actors", b"renamed")
    store.commit()
    store.close(clean=False)
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    assert not store.may_have_lost_unsynced
    store.close()


@on_each_engine
def test_unsynced_write_is_suspect_after_a_disk_failure(tmp_path: Path) -> None:
    a_broken_run(tmp_path / "n1")
    (tmp_path / "n1" / runs.FAILURE_MARKER).touch()
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    assert store.may_have_lost_unsynced
    store.close(clean=False)
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    assert store.may_have_lost_unsynced, "the flag has moved from the file to the run record"
    store.close()


@on_each_engine
def test_only_an_fsync_store_writes_ahead_of_its_commit(tmp_path: Path) -> None:
    store = open_interval(tmp_path / "n1", Clock())
    fill(store, b"a")
    assert not store.write()
    store.close()
    assert not MemoryStore().write()


# --- Encoding, disk space and files --------------------------------------------------------------


@on_each_engine
def test_free_space_below_the_reserve_is_detected_and_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = 1_025 << 20

    def usage(_: Path) -> Any:
        return shutil._ntuple_diskusage(100 << 30, 0, free)  # type: ignore[attr-defined]

    monkeypatch.setattr(shutil, "disk_usage", usage)
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    assert store.has_free_space()
    free = 1_023 << 20
    fill(store, b"a")
    assert store.has_free_space()  # looked up once per batch
    store.commit()
    assert not store.has_free_space()
    free = 1_025 << 20
    assert store.has_free_space()
    store.close()
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1", reserve_bytes=1_026 << 20)
    assert not store.has_free_space()
    store.close()


@on_each_engine
def test_reserve_scales_down_on_a_small_disk_and_an_inaccessible_one_is_not_called_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = 51 << 20

    def usage(_: Path) -> Any:
        if free < 0:
            raise OSError("no such device")
        return shutil._ntuple_diskusage(1_000 << 20, 0, free)  # type: ignore[attr-defined]

    monkeypatch.setattr(shutil, "disk_usage", usage)
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    states = []
    for free_bytes in (51 << 20, 49 << 20, 51 << 20, -1):
        free = free_bytes
        fill(store, b"a")
        store.commit()
        states.append(store.has_free_space())
    assert states == [True, False, True, False]
    assert "not accessible" in store.directory_error()
    free = 0
    assert (store.has_free_space(), store.directory_error()) == (False, "")
    store.close()


# --- The memory engine, as the simulator uses it -------------------------------------------------


def test_memory_store_restores_a_snapshot_repeatedly() -> None:
    store = MemoryStore()
    fill(store, b"a")
    store.commit()
    fill(store, b"uncommitted")
    old = store.snapshot()
    store.commit()
    fill(store, b"b")
    store.commit()
    for _ in range(2):
        store.restore(old)
        assert rows(store) == [(b"a", b"=a")]
        assert not store.fresh
        fill(store, b"c")
        store.commit()


def test_memory_store_can_simulate_a_full_disk() -> None:
    store = MemoryStore()
    assert store.has_free_space()
    store.disk_full = True
    assert not store.has_free_space()


def test_failed_memory_store_works_again_after_a_crash() -> None:
    store = MemoryStore()
    fill(store, b"a")
    store.disk_fails = True
    with pytest.raises(StoreFailed):
        store.commit()
    store.disk_fails = False
    store.crash()
    assert rows(store) == []
    fill(store, b"b")
    store.commit()


def test_unscanned_space_does_not_accumulate_deleted_keys() -> None:
    store = MemoryStore()
    for number in range(10_000):
        store.put(IDS, b"%d" % number, b"")
        if number >= 100:
            store.delete(IDS, b"%d" % (number - 100))
        store.commit()
    assert len(store._unsorted[IDS]) < 2_500
    assert len(rows(store, IDS)) == 100


@on_each_engine
def test_restored_copy_of_a_directory_opens_unclean(tmp_path: Path) -> None:
    path, copy = tmp_path / "n1", tmp_path / "copy"
    store = open_store(path, "fsync", "ring", "n1")
    fill(store, b"a")
    store.commit()
    store.close()
    shutil.copytree(path, copy)
    store = open_store(path, "fsync", "ring", "n1")
    assert not store.unclean
    fill(store, b"b")
    store.commit()
    store.close()
    shutil.rmtree(path)
    copy.rename(path)
    store = open_store(path, "fsync", "ring", "n1")
    assert (store.unclean, store.fresh) == (True, False)
    store.put(META, b"actors", b"retired")
    store.commit()
    store.close()
    store = open_store(path, "fsync", "ring", "n1")
    assert not store.unclean, "the flag clears once the node has handled it"
    store.close()


def run(path: Path, *names: bytes) -> bool:
    """Open the store, write these rows and close it. Return whether it opened unclean."""
    store = open_store(path, "fsync", "ring", "n1")
    doubted = store.unclean
    fill(store, b"a", *names)
    store.commit()
    store.close()
    return doubted


def own_again(path: Path) -> None:
    for file in [path, *path.rglob("*")]:
        os.chown(file, os.getuid(), os.getgid())


def close_to_others(path: Path) -> None:
    for file in [path, *path.rglob("*")]:
        file.chmod(0o700 if file.is_dir() else 0o600)


def link(path: Path) -> None:
    shutil.copytree(path, path.with_name("links"), copy_function=os.link)


def move(path: Path) -> None:
    path.rename(path.with_name("elsewhere"))
    path.with_name("elsewhere").rename(path)


@pytest.mark.parametrize("change", [own_again, close_to_others, link, move])
@on_each_engine
def test_chown_chmod_link_and_rename_are_not_mistaken_for_a_copy(
    tmp_path: Path, change: Any
) -> None:
    path = tmp_path / "n1"
    run(path)
    before = (path / "place").stat().st_ctime_ns
    change(path)
    assert change is move or (path / "place").stat().st_ctime_ns > before
    assert not run(path)


@on_each_engine
def test_moved_directory_is_not_mistaken_for_a_copy(tmp_path: Path) -> None:
    run(tmp_path / "n1")
    (tmp_path / "n1").rename(tmp_path / "n2")
    assert not run(tmp_path / "n2")


def copy_by_links(path: Path, copy: Path) -> None:
    shutil.copytree(path, copy, copy_function=os.link)


def copy_as_cp_r(path: Path, copy: Path) -> None:
    shutil.copytree(path, copy, copy_function=shutil.copyfile)


def copy_as_rsync(path: Path, copy: Path) -> None:
    """Copy each file to a temporary name and then rename it, as rsync does."""
    copy.mkdir()
    for file in path.iterdir():
        shutil.copy2(file, copy / f".{file.name}.part")
        (copy / f".{file.name}.part").rename(copy / file.name)


@pytest.mark.parametrize("how", [shutil.copytree, copy_as_cp_r, copy_as_rsync, copy_by_links])
@on_each_engine
def test_copy_is_detected_with_any_copy_method_even_at_the_original_path(
    tmp_path: Path, how: Any
) -> None:
    path, copy = tmp_path / "n1", tmp_path / "copy"
    run(path)
    how(path, copy)
    assert not run(path, b"b"), "the original is not a copy"
    shutil.rmtree(path)
    how(copy, path)
    assert run(path)
    assert not run(path), "the copy is reported only once"


def run_record(path: Path) -> dict[str, Any]:
    """Return the run record that the last process left in the store."""
    return json.loads(offline.read_space(path, META)[1][b"store.run"])


@on_each_engine
def test_run_record_of_an_earlier_release_is_checked_by_inode_and_ctime(tmp_path: Path) -> None:
    path = tmp_path / "n1"
    run(path)
    record = run_record(path)
    file = (path / "place").stat()
    assert record["place"] == [file.st_ino, file.st_ctime_ns], "0.10.0 checks this field too"
    del record["born"]
    with offline._engine(path).open_writer(path) as write:
        write({bytes([META]) + b"store.run": json.dumps(record).encode()})
    own_again(path)
    assert run(path)
    own_again(path)
    assert not run(path)


@on_each_engine
def test_copy_detection_uses_inodes_without_birth_times(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "n1"
    monkeypatch.setattr(file_identity, "_statx", lambda: None)
    run(path)
    assert run_record(path)["born"] == [
        [(path / "place").stat().st_ino, 0],
        [path.stat().st_ino, 0],
    ]
    own_again(path)
    assert not run(path)
    monkeypatch.undo()
    own_again(path)
    assert not run(path), "a newly available birth time does not indicate a copy"
    path.rename(tmp_path / "original")
    shutil.copytree(tmp_path / "original", path)
    monkeypatch.setattr(file_identity, "_statx", lambda: None)
    assert run(path)


# --- Rows lost to corruption ---------------------------------------------------------------------


class Listener:
    """Records the losses that a store reports."""

    def __init__(self, store: MemoryStore) -> None:
        self.heard: list[tuple[int, bytes, bytes | None]] = []
        store.report_losses(lambda *loss: self.heard.append(loss))


def corrupt_store() -> MemoryStore:
    store = MemoryStore()
    for number in range(8):
        store.put(OBJECTS, b"%d" % number, b"value %d" % number)
    store.commit()
    store.corrupt_range(OBJECTS, b"2", b"5")
    return store


def keys_of(store: MemoryStore) -> bytes:
    return b"".join(key for key, _ in store.scan(OBJECTS))


@pytest.mark.invariant("S4")
@pytest.mark.parametrize("read", ["get", "scan", "compact"])
def test_loss_is_reported_before_the_call_that_finds_it_returns(read):
    store = corrupt_store()
    listener = Listener(store)
    assert store.get(OBJECTS, b"1") == b"value 1"
    assert listener.heard == []
    if read == "get":
        assert store.get(OBJECTS, b"3") is None
    elif read == "scan":
        assert next(store.scan(OBJECTS, b"2")) == (b"5", b"value 5")
    else:
        store.compact()
    assert listener.heard == [(OBJECTS, b"2", b"5")]
    assert keys_of(store) == b"01567"
    assert len(listener.heard) == 1


def test_loss_is_reported_again_until_the_next_commit():
    store = corrupt_store()
    assert store.get(OBJECTS, b"3") is None  # no listener yet
    store.commit()
    assert Listener(store).heard == [(OBJECTS, b"2", b"5")]
    store.crash()
    assert keys_of(store) == b"01567"
    assert Listener(store).heard == [(OBJECTS, b"2", b"5")]
    store.close()
    store.crash()
    assert Listener(store).heard == [(OBJECTS, b"2", b"5")]
    store.commit()
    store.crash()
    assert Listener(store).heard == []


def test_writes_over_a_damaged_range_survive_and_old_rows_stay_lost():
    store = corrupt_store()
    listener = Listener(store)
    store.put(OBJECTS, b"2", b"new")
    store.commit()
    store.put(OBJECTS, b"3", b"new")
    store.delete(OBJECTS, b"4")
    assert store.get(OBJECTS, b"2") == store.get(OBJECTS, b"3") == b"new"
    assert not listener.heard
    store.compact()
    assert store.get(OBJECTS, b"3") == b"new"
    store.crash()
    assert keys_of(store) == b"012567"
