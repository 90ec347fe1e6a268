"""A store commits and opens on a disk without free space, by using its ballast file."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dynamo.core.base.spaces import META, OBJECTS
from dynamo.storage import StoreFailed, failures, open_store
from dynamo.storage.ballast import BALLAST_FILE, Ballast
from dynamo.storage.space_policy import default_reserve
from tests.support.hosts.small_disks import fill, small_disk
from tests.support.plugins.engines import on_each_engine
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setattr(failures, "DISK_FULL_WAIT_S", 0)
    with small_disk(tmp_path, 64) as mounted:
        yield mounted


def open_on(disk: Path):
    return open_store(disk / "n1", "fsync", "ring", "n1")


@on_each_engine
def test_store_survives_a_disk_that_fills_during_a_commit_and_opens_repeatedly(disk):
    rows = {b"%03d" % number: os.urandom(30_000) for number in range(120)}
    for keys in list(rows)[:20], list(rows)[20:-1]:  # some reach a table, and the rest a log
        store = open_on(disk)
        store.check_files()
        for key in keys:
            store.put(OBJECTS, key, rows[key])
            store.commit()
        if len(keys) == 20:
            store.close()
    other = fill(disk)
    store.put(OBJECTS, b"119", rows[b"119"])
    store.commit()
    for is_clean in False, False, True, False:
        fill(disk)
        assert not store.can_write()
        store.put(META, b"small", b"%d" % is_clean)
        store.commit()
        store.close(clean=is_clean)
        fill(disk)
        store = open_on(disk)
        assert store.get(META, b"small") == b"%d" % is_clean
        assert dict(store.scan(OBJECTS)) == rows
        assert (store.unclean, store.may_have_lost_unsynced) == (False, False)

    other.unlink()
    until(store.can_write)
    store.check_files()
    assert store.has_free_space()
    store.put(OBJECTS, b"new", b"")
    store.close()
    store = open_on(disk)
    assert (dict(store.scan(OBJECTS)), store.unclean) == (rows | {b"new": b""}, False)
    store.close()


@on_each_engine
def test_store_reports_the_share_of_its_reserve_that_is_left(disk):
    store = open_on(disk)
    assert store.reserve_left() == 1
    other = fill(disk)
    assert store.reserve_left() == 0
    os.truncate(other, other.stat().st_size - default_reserve(64 << 20) // 2)
    left = store.reserve_left()
    assert 0.35 < left <= 0.5, "RocksDB also counts its memtables"
    store.put(OBJECTS, b"uncommitted", bytes(400_000))
    assert store.reserve_left() == pytest.approx(left - 0.24, abs=0.01)
    store.close()


def test_salvage_does_not_copy_the_ballast(tmp_path):
    rocks_offline = pytest.importorskip("dynamo.storage.rocks_offline", exc_type=ImportError)
    (draft := tmp_path / "draft").mkdir()
    for name in BALLAST_FILE, "CURRENT":
        (tmp_path / name).write_bytes(b"contents")
    rocks_offline._link_copy(tmp_path, draft)
    assert os.listdir(draft) == ["CURRENT"]


@on_each_engine
def test_commit_that_is_larger_than_the_ballast_stops_the_store_which_can_open_again(disk):
    store = open_on(disk)
    store.check_files()
    store.put(OBJECTS, b"kept", b"v")
    store.commit()
    fill(disk)
    store.put(OBJECTS, b"large", os.urandom(3 << 20))
    with pytest.raises(StoreFailed):
        store.commit()
    store.close()
    program = "from dynamo.storage import *; from pathlib import Path; import sys; "
    program += "print(list(open_store(Path(sys.argv[1]), 'fsync', 'ring', 'n1').scan(0)))"
    output = subprocess.check_output([sys.executable, "-c", program, disk / "n1"], text=True)
    assert output == "[(b'kept', b'v')]\n"


def test_ballast_does_not_follow_a_symbolic_link(tmp_path):
    (target := tmp_path / "target").write_text("kept")
    (tmp_path / BALLAST_FILE).symlink_to(target)
    ballast = Ballast(tmp_path)
    ballast.grow(1_000)
    ballast.release()
    ballast.restore()
    assert target.read_text() == "kept"
