"""Crash recovery, with real processes killed on a real disk.

The writer below puts numbered rows in batches and prints each number after its commit returns.
Every printed batch must survive, and an interrupted batch must be complete or absent.
"""

from __future__ import annotations

import random
import subprocess
from pathlib import Path

import pytest

from dynamo.storage import StoreLocked, open_store
from tests.storage.writer_process import check_rows, kill, read_until, start
from tests.support.plugins.engines import on_each_engine


@pytest.mark.parametrize("durability", ["fsync", "interval"])
@on_each_engine
def test_kill_before_commit_loses_the_batch(tmp_path: Path, durability: str) -> None:
    process = start(tmp_path / "n1", durability, "stop-before")
    confirmed = [int(line) for line in read_until(process, "open")[:-1]]
    assert kill(process) == []
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    assert check_rows(store, confirmed) == set(range(5))
    assert (store.fresh, store.unclean) == (False, False)
    store.close()


@pytest.mark.parametrize("durability", ["fsync", "interval"])
@on_each_engine
def test_kill_after_commit_keeps_the_batch(tmp_path: Path, durability: str) -> None:
    process = start(tmp_path / "n1", durability, "stop-after")
    confirmed = [int(line) for line in read_until(process, "5")]
    assert kill(process) == []
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    assert check_rows(store, confirmed) == set(range(6))
    store.close()


@on_each_engine
def test_repeated_kills_at_random_moments_lose_no_commit(tmp_path: Path) -> None:
    rng, confirmed = random.Random(3), []
    for _ in range(4):
        process = start(tmp_path / "n1", "fsync", "run")
        until = len(confirmed) + rng.randrange(1, 200)
        first = int(read_until_any(process))
        confirmed += [first, *(int(n) for n in read_until(process, str(first + until)))]
        confirmed += [int(line) for line in kill(process) if line]
        store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
        check_rows(store, confirmed)
        store.close(clean=False)


def read_until_any(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def test_log_write_error_fails_the_store_without_losing_commits(
    tmp_path: Path, engine: str
) -> None:
    process = start(tmp_path / "n1", "fsync", "limited")
    lines = process.communicate()[0].splitlines()
    assert process.returncode == 3
    assert {"rocksdb": "File too large", "sqlite": "SQLITE_IOERR_WRITE"}[engine] in lines[-1]
    confirmed = [int(line) for line in lines[:-1]]
    assert len(confirmed) > {"rocksdb": 10, "sqlite": 3}[engine]
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    check_rows(store, confirmed)
    store.close()


@on_each_engine
def test_second_process_is_refused_with_the_pid_of_the_lock_holder(tmp_path: Path) -> None:
    process = start(tmp_path / "n1", "fsync", "hold")
    read_until(process, "held")
    with pytest.raises(StoreLocked, match=f"process {process.pid}"):
        open_store(tmp_path / "n1", "fsync", "ring", "n1")
    kill(process)
    open_store(tmp_path / "n1", "fsync", "ring", "n1").close()


# --- RocksDB's log after a power cut----------------------------------------------------------


def killed_log(path: Path) -> Path:
    """Return the log of a store that was killed after six batches."""
    process = start(path, "fsync", "stop-after")
    read_until(process, "5")
    kill(process)
    (log,) = path.glob("*.log")
    return log


@pytest.mark.invariant("S1")
@pytest.mark.rocksdb
def test_a_torn_last_batch_is_dropped_whole(tmp_path: Path) -> None:
    log = killed_log(tmp_path / "n1")
    with open(log, "r+b") as handle:
        handle.truncate(log.stat().st_size - 100)
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    assert check_rows(store, []) == set(range(5))
    store.close()


@pytest.mark.parametrize("share", [0.3, 0.6, 0.98])
@pytest.mark.rocksdb
def test_flipped_bit_in_the_log_is_corrected(tmp_path: Path, share: float) -> None:
    log = killed_log(tmp_path / "n1")
    content = bytearray(log.read_bytes())
    content[int(len(content) * share)] ^= 1
    log.write_bytes(content)
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    assert check_rows(store, []) == set(range(6))
    assert not store.unclean
    store.close()


@pytest.mark.parametrize("share", [0.3, 0.6])
@pytest.mark.rocksdb
def test_corrupt_log_is_replayed_without_its_corrupt_batches(tmp_path: Path, share: float) -> None:
    path = tmp_path / "n1"
    log = killed_log(path)
    content = bytearray(log.read_bytes())
    at = int(len(content) * share)
    content[at : at + 9] = b"\x55" * 9
    log.write_bytes(content)
    store = open_store(path, "fsync", "ring", "n1")
    assert 0 < len(check_rows(store, [])) < 6
    assert store.unclean, "rows are missing, so the store needs anti-entropy"
    assert (path / "damaged" / log.name).read_bytes() == bytes(content)
    store.close()


@pytest.mark.parametrize("share", [0.3, 0.6])
@pytest.mark.rocksdb
def test_log_is_replayed_up_to_a_hole_after_a_reboot(tmp_path: Path, share: float) -> None:
    """After a power failure any unsynced page may be missing, even on a healthy disk."""
    path = tmp_path / "n1"
    log = killed_log(path)
    content = bytearray(log.read_bytes())
    at = int(len(content) * share)
    content[at : at + 512] = bytes(512)
    log.write_bytes(content)
    (path / "system").write_text("the one before")
    store = open_store(path, "fsync", "ring", "n1")
    held = check_rows(store, [])
    assert held == set(range(len(held)))
    assert len(held) < 6
    assert store.unclean, "rows are missing, so the store needs anti-entropy"
    assert (path / "damaged" / log.name).read_bytes() == bytes(content)
    store.close()
