"""The behaviour of a store that is specific to RocksDB, apart from corruption."""

from __future__ import annotations

import os
import pickle
import resource
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

pytest.importorskip("rocksdict")

from rocksdict import Options, Rdict

from dynamo.core.base.spaces import OBJECTS
from dynamo.storage import StoreMismatch, open_store
from dynamo.storage.database import MEMTABLE_BYTES
from tests.storage.rows import fill, keys, rows


@pytest.mark.parametrize("raw", [True, False])
def test_the_database_of_another_program_is_refused(tmp_path: Path, raw: bool) -> None:
    options = Options(raw_mode=raw)
    options.create_if_missing(True)
    other = Rdict(str(tmp_path / "n1"), options)
    other[b"name"] = b"value"
    other.close()
    with pytest.raises(StoreMismatch, match="another program"):
        open_store(tmp_path / "n1", "fsync", "ring", "n1")


@pytest.mark.parametrize("died_after", ["mkdir", "rocksdict-config.json", "MANIFEST", "first row"])
def test_store_opens_after_an_interrupted_creation(tmp_path: Path, died_after: str) -> None:
    path = tmp_path / "n1"
    path.mkdir()
    if died_after != "mkdir":
        options = Options(raw_mode=True)
        options.create_if_missing(True)
        Rdict(str(path), options).close()
    if died_after == "rocksdict-config.json":
        for file in path.iterdir():
            file.unlink()
        (path / "rocksdict-config.json").touch()
    elif died_after == "MANIFEST":
        for file in [path / "CURRENT", *path.glob("*.log")]:
            file.unlink()
    store = open_store(path, "fsync", "ring", "n1")
    assert store.fresh
    fill(store, b"a")
    store.close()
    store = open_store(path, "fsync", "ring", "n1")
    assert keys(store) == [b"a"]
    store.close()


def test_nothing_is_ever_pickled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: Any, **__: Any) -> None:
        raise AssertionError("pickle was called")

    for name in ("dumps", "loads", "dump", "load"):
        monkeypatch.setattr(pickle, name, refuse)
    store: Any = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    fill(store, b"a")
    store.commit()
    assert rows(store) == [(b"a", b"=a")]
    assert store.get(OBJECTS, b"a") == b"=a"
    assert store._db.get(b"\0a") == b"=a"  # stored verbatim
    with pytest.raises(ValueError, match="raw mode"):
        store._db.put(b"a", {"not": "bytes"})
    store.close()


def test_reopening_does_not_accumulate_log_files(tmp_path: Path) -> None:
    for _ in range(8):
        open_store(tmp_path / "n1", "fsync", "ring", "n1").close()
    assert len(list((tmp_path / "n1").glob("LOG*"))) <= 3


def test_current_settings_apply_to_an_existing_database(tmp_path: Path) -> None:
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.set_write_buffer_size(1 << 20)
    Rdict(str(tmp_path / "n1"), options).close()
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    newest = max((tmp_path / "n1").glob("OPTIONS-*"))
    assert f"write_buffer_size={MEMTABLE_BYTES}" in newest.read_text()
    store.close()


def test_every_sync_of_the_store_is_a_sync_of_the_log(tmp_path: Path) -> None:
    store: Any = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    spy = store._db = Mock(wraps=store._db)
    fill(store, b"a")
    store.write()
    store.commit()
    fill(store, b"b")
    store.commit()
    assert [call.args[1].sync for call in spy.write.call_args_list] == [False, True]
    spy.flush_wal.assert_called_once_with(True)
    store.close()


@pytest.mark.parametrize(("limit", "open_files"), [(256, 115), (65_536, 29_491), (-1, 1 << 19)])
def test_the_number_of_open_tables_follows_the_descriptor_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: int, open_files: int
) -> None:
    monkeypatch.setattr(os, "sysconf", lambda name: limit)
    store: Any = open_store(tmp_path, "fsync", "ring", "n1")
    # RocksDB lowers the value to the real limit.
    expected = min(open_files, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    assert f"max_open_files={expected}\n" in max(tmp_path.glob("OPTIONS-*")).read_text()
    assert store.table_descriptors() == 0
    store._db.flush()
    assert store.table_descriptors() == 1
    store.close()
