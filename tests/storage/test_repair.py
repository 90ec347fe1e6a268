"""Corrupt store files: readable data is served, and lost ranges are reported.

    python -m pytest tests/storage/test_repair.py
    python -m pytest tests/storage/test_repair.py -m slow       400 of each kind

The tables are written by RocksDB. Reopening the store empties its caches, so that reads go to the
files.
"""

from __future__ import annotations

import random
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("rocksdict")

from dynamo.core.base.spaces import HINTS, META, OBJECTS
from dynamo.storage import StoreFailed, database, disk_store, runs
from dynamo.storage.losses import LOSSES_FILE
from dynamo.storage.repair.bit_flips import flipped_bit, repair_log
from dynamo.storage.repair.blocks import DRAFT
from dynamo.storage.rocks import RocksStore
from tests.support.corrupt_store import (
    KEYS,
    Rows,
    check_rows,
    flip,
    open_with_losses,
    overwrite,
    tables,
    use,
)

pytestmark = pytest.mark.thorough


@pytest.fixture(scope="module", autouse=True)
def disguise() -> Iterator[None]:
    """Disable detection of copied directories, which would mark every copy as stale."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(runs, "marker_status", lambda path: [0, 0])
        patch.setattr(runs, "directory_identity", lambda path: [[0, 0], [0, 0]])
        yield


@pytest.fixture(scope="module")
def rows(disguise: None, tmp_path_factory: pytest.TempPathFactory) -> Rows:
    return Rows(tmp_path_factory.mktemp("rows") / "n1")


# --- One flipped bit ------------------------------------------------------------------------------


def test_flipped_bit_is_located_from_the_checksums() -> None:
    assert flipped_bit(0x1234_5678, 0x1234_5678 ^ 0x82F6_3B78, 10) == (9, 128)
    assert flipped_bit(0x1234_5678, 0x1234_5679, 10) is None


def test_flipped_bit_in_a_table_loses_no_data(rows: Rows, tmp_path: Path) -> None:
    rng = random.Random(1)
    size = tables(rows.path)[-1].stat().st_size
    places = [rng.randrange(size - 60) for _ in range(6)]
    for at in (*places, size - 400, size - 1_000, size - 3_000):  # the last three are in the index
        path = rows.copy(tmp_path / "n1")
        flip(tables(path)[-1], at, 1 << rng.randrange(8))
        store, losses = open_with_losses(path)
        assert check_rows(rows, store, losses) == 0, f"at {at:,} of {size:,}"
        assert (losses, store.unclean) == ([], False)
        use(store)
        store.close()


@pytest.mark.parametrize("name", ["CURRENT", "MANIFEST", "OPTIONS", "IDENTITY", "system"])
def test_flipped_bit_in_a_metadata_file_loses_no_data(
    rows: Rows, tmp_path: Path, name: str
) -> None:
    rng = random.Random(name)
    for _ in range(3):
        path = rows.copy(tmp_path / "n1")
        (file,) = path.glob(f"{name}*")
        flip(file, rng.randrange(file.stat().st_size), 1 << rng.randrange(8))
        store, losses = open_with_losses(path)
        assert check_rows(rows, store, losses) == 0
        assert (losses, store.unclean) == ([], False)
        store.close()


def test_flipped_bit_anywhere_in_a_log_is_corrected(tmp_path: Path) -> None:
    store = RocksStore(tmp_path / "n1", "fsync", "ring", "n1")
    rng = random.Random(2)
    for number in range(60):
        store.put(OBJECTS, b"%d" % number, rng.randbytes(1_500))
        store.commit()
    (log,) = (tmp_path / "n1").glob("*.log")
    content = log.read_bytes()
    store.close()
    copy = tmp_path / "log"
    for _ in range(20):
        copy.write_bytes(content)
        flip(copy, rng.randrange(len(content)), 1 << rng.randrange(8))
        assert repair_log(copy) == 1
        assert copy.read_bytes() == content


# --- Larger corruption ----------------------------------------------------------------------------


def test_unreadable_block_loses_only_its_rows_and_is_reported(rows: Rows, tmp_path: Path) -> None:
    path = rows.copy(tmp_path / "n1")
    overwrite(tables(path)[-1], 100_000)
    store, losses = open_with_losses(path)
    assert losses == [], "the block has not been read yet"
    missing = check_rows(rows, store, losses)
    assert 0 < missing < 60
    assert {space for space, _, _ in losses} == {OBJECTS}
    assert not store.unclean
    use(store)
    store.close()
    assert [file.suffix for file in (path / "damaged").iterdir()] == [".bad"], (
        "the file is kept for an operator"
    )
    store, losses = open_with_losses(path)
    assert losses == [], "the loss is not reported again after a commit"
    assert store.get(OBJECTS, b"newer") == b"2"
    store.close()


def test_table_is_repaired_without_a_temporary_directory(
    rows: Rows, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    path = rows.copy(tmp_path / "n1")
    overwrite(tables(path)[-1], 100_000)
    store, losses = open_with_losses(path)
    assert 0 < check_rows(rows, store, losses) < 60
    store.close()
    assert not list(path.glob("dynamo-*"))


def test_corruption_found_by_a_compaction_does_not_fail_commits(rows: Rows, tmp_path: Path) -> None:
    path = rows.copy(tmp_path / "n1")
    overwrite(tables(path)[-1], 100_000)
    store, losses = open_with_losses(path)
    use(store)
    assert len(losses) == 1
    assert 0 < check_rows(rows, store, losses) < 60
    store.close()


def test_loss_is_reported_again_until_the_next_commit(rows: Rows, tmp_path: Path) -> None:
    path = rows.copy(tmp_path / "n1")
    overwrite(tables(path)[-1], 100_000)
    store, losses = open_with_losses(path)
    missing = check_rows(rows, store, losses)
    store.close(clean=False)
    store, again = open_with_losses(path)
    assert again == losses
    assert check_rows(rows, store, again) == missing
    store.put(OBJECTS, b"new", b"1")
    store.commit()
    assert not (path / LOSSES_FILE).exists()
    store.close()


def test_lost_row_does_not_uncover_an_older_version(rows: Rows, tmp_path: Path) -> None:
    """The smaller table has the newest rows and the deletions."""
    for at in range(2_000, tables(rows.path)[0].stat().st_size * 3 // 4, 18_000):
        path = rows.copy(tmp_path / "n1")
        overwrite(tables(path)[0], at)
        store, losses = open_with_losses(path)
        assert check_rows(rows, store, losses) > 0
        assert not store.unclean
        store.close()


def test_table_from_an_earlier_release_is_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its XXH3 checksums cannot locate a flipped bit."""
    options = database._table_options
    usual = database.BlockBasedOptions

    def earlier(cache_bytes: int | None) -> Any:
        table = usual()
        table.set_bloom_filter(10, False)
        return table

    monkeypatch.setattr(database, "_table_options", earlier)
    old = Rows(tmp_path / "old")
    monkeypatch.setattr(database, "_table_options", options)
    path = old.copy(tmp_path / "n1")
    flip(tables(path)[-1], 100_000)
    store, losses = open_with_losses(path)
    assert 0 < check_rows(old, store, losses) < 60
    use(store)
    store.close()


def test_corrupt_metadata_fails_the_store_and_makes_the_next_start_unclean(
    tmp_path: Path,
) -> None:
    path = tmp_path / "n1"
    store, _ = open_with_losses(path)
    for number in range(4_000):
        store.put(META, b"x%04d" % number, random.Random(number).randbytes(100))
    store.commit()
    store._db.flush()
    (table,) = tables(path)
    overwrite(table, table.stat().st_size // 2)
    with pytest.raises(StoreFailed, match="metadata is lost"):
        list(store.scan(META))
    store.close()
    disk_store._stopped.clear()
    store, losses = open_with_losses(path)
    assert (store.unclean, losses) == (True, [])
    assert 3_900 < len(list(store.scan(META))) < 4_000
    store.close()


@pytest.mark.parametrize("share", [0.5, 0.9, 0.999])
def test_truncated_table_keeps_its_remaining_rows(rows: Rows, tmp_path: Path, share: float) -> None:
    path = rows.copy(tmp_path / "n1")
    table = tables(path)[-1]
    with table.open("r+b") as handle:
        handle.truncate(int(table.stat().st_size * share))
    store, losses = open_with_losses(path)
    assert check_rows(rows, store, losses) <= KEYS * (1.05 - share)
    assert store.unclean
    use(store)
    store.close()


@pytest.mark.parametrize("share", [0.0, 0.4, 0.99])
def test_truncated_manifest_loses_no_table(rows: Rows, tmp_path: Path, share: float) -> None:
    for killed in (False, True):
        path = rows.copy(tmp_path / "n1")
        if killed:  # the log then has rows newer than all tables
            store, _ = open_with_losses(path)
            store.put(OBJECTS, b"new", b"1")
            store.commit()
            shutil.copytree(path, tmp_path / "killed")
            store.close()
            shutil.rmtree(path)
            (tmp_path / "killed").rename(path)
        (manifest,) = path.glob("MANIFEST*")
        with manifest.open("r+b") as handle:
            handle.truncate(int(manifest.stat().st_size * share))
        store, losses = open_with_losses(path)
        assert check_rows(rows, store, losses) == 0
        assert store.get(OBJECTS, b"new") == (b"1" if killed else None)
        store.close()


@pytest.mark.parametrize("name", ["CURRENT", "MANIFEST", "OPTIONS", "IDENTITY", "system"])
def test_missing_metadata_file_loses_no_rows(rows: Rows, tmp_path: Path, name: str) -> None:
    path = rows.copy(tmp_path / "n1")
    (file,) = path.glob(f"{name}*")
    file.unlink()
    store, losses = open_with_losses(path)
    assert check_rows(rows, store, losses) == 0
    store.close()


def test_missing_table_loses_only_its_rows(rows: Rows, tmp_path: Path) -> None:
    path = rows.copy(tmp_path / "n1")
    tables(path)[0].unlink()
    store, losses = open_with_losses(path)
    assert check_rows(rows, store, losses) < KEYS // 2
    assert (store.unclean, store.undeleted) == (True, True)
    store.close()


def test_crash_during_table_repair_loses_no_further_rows(
    rows: Rows, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = rows.copy(tmp_path / "n1")
    overwrite(tables(path)[-1], 100_000)

    def dies(*_: Any) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("dynamo.storage.rocks.install_repaired", dies)
        store, losses = open_with_losses(path)
        with pytest.raises(KeyboardInterrupt):
            list(store.scan(OBJECTS))
        assert (path / DRAFT).exists()
        store.close(clean=False)
    store, losses = open_with_losses(path)
    assert 0 < check_rows(rows, store, losses) < 60
    store.close()


def test_lost_hints_are_reported_under_the_hints_space(tmp_path: Path) -> None:
    path = tmp_path / "n1"
    store, _ = open_with_losses(path)
    for number in range(2_000):
        store.put(HINTS, b"%04d" % number, random.Random(number).randbytes(100))
    store.close()
    overwrite(tables(path)[-1], 100_000)
    store, losses = open_with_losses(path)
    left = len(list(store.scan(HINTS)))
    assert 1_950 < left < 2_000
    assert [space for space, _, _ in losses] == [HINTS]
    store.close()


# --- Random corruption ----------------------------------------------------------------------------


def corrupt_file(path: Path, rng: random.Random, how: str) -> str:
    """Corrupt one file, usually a table, because tables make up most of a large store."""
    files = [file for file in sorted(path.iterdir()) if file.is_file() and file.stat().st_size]
    chosen = rng.choice(tables(path) if rng.random() < 0.6 else files)
    size = chosen.stat().st_size
    at = rng.randrange(size)
    if how == "flip":
        flip(chosen, at, 1 << rng.randrange(8))
    elif how == "blot":
        overwrite(chosen, at // 512 * 512, rng.choice((512, 4_096, 20_000)))
    else:
        with chosen.open("r+b") as handle:
            handle.truncate(at)
    return f"{how} at {at:,} of {size:,} in {chosen.name}"


def try_any(rows: Rows, path: Path, how: str, count: int) -> None:
    rng = random.Random(f"{how}/{count}")
    for _ in range(count):
        rows.copy(path)
        what = corrupt_file(path, rng, how)
        try:
            store, losses = open_with_losses(path)
            check_rows(rows, store, losses)
            use(store)
            store.close()
        except Exception as error:
            raise AssertionError(what) from error


@pytest.mark.parametrize("how", ["flip", "blot", "cut"])
def test_store_opens_after_random_corruption(rows: Rows, tmp_path: Path, how: str) -> None:
    try_any(rows, tmp_path / "n1", how, 7)


@pytest.mark.slow
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("how", ["flip", "blot", "cut"])
def test_store_opens_after_random_corruption_in_many_trials(
    rows: Rows, tmp_path: Path, how: str
) -> None:
    try_any(rows, tmp_path / "n1", how, 400)
