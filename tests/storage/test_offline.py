"""A salvage reader reports all damage, and a copy of a store is read back before it is named."""

from __future__ import annotations

import json
import os
import random
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from dynamo.core.base import spaces
from dynamo.storage import StoreError, offline, open_store
from dynamo.storage.disk_format import FORMAT, IDENTITY_KEY
from dynamo.storage.engines import engine_of
from tests.support.plugins.engines import ENGINES, raw_rows

pytestmark = pytest.mark.thorough

ROWS = {b"key %03d" % number: random.Random(number).randbytes(60) for number in range(300)}
rocksdb_only = pytest.mark.parametrize("backup", ENGINES[:1], indirect=True)


@pytest.fixture(scope="module", params=ENGINES)
def backup(request, tmp_path_factory) -> Path:
    """A checkpoint with `ROWS` in every space. In RocksDB, they are in three tables."""
    folder = tmp_path_factory.mktemp("offline")
    with closing(open_store(folder / "n1", "fsync", "ring", "n1", engine=request.param)) as store:
        for part in range(3):
            for key in list(ROWS)[part::3]:
                for space in spaces.ALL:
                    store.put(space, key, ROWS[key])
            store.commit()
            store.checkpoint(folder / str(part))
    return folder / "2"


@pytest.fixture
def data(backup: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(backup, tmp_path / "data"))


def contents(folder: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in folder.iterdir() if file.is_file()}


def read(data: Path) -> tuple[bool, dict[bytes, bytes]]:
    """Return whether a reader reports damage, and the objects that it finds."""
    before, draft = contents(data), data.with_name("draft")
    with offline.open_salvage_reader(data, draft) as reader:
        rows = [dict(reader.rows(space)) for space in spaces.ALL]
        is_damaged = bool(reader.gaps or reader.is_partial or reader.is_repaired)
    shutil.rmtree(draft)
    assert contents(data) == before
    return is_damaged, rows[spaces.OBJECTS]


def damaged(content: bytes, rng: random.Random) -> Iterator[bytes | None]:
    yield from (None, b"", bytes(len(content)))
    if content:
        at = rng.randrange(len(content))
        yield content[:at]
        yield content[:at] + bytes([content[at] ^ 4]) + content[at + 1 :]


def record_ends(log: Path) -> Iterator[int]:
    content, at = log.read_bytes(), 0
    while (at := at + 7 + int.from_bytes(content[at + 4 : at + 6], "little")) < len(content):
        yield at


def test_damage_to_any_file_is_reported_unless_a_node_would_have_every_row(backup, tmp_path):
    rng, data = random.Random(1), tmp_path / "data"
    assert read(Path(shutil.copytree(backup, data))) == (False, ROWS)
    tables = sorted(backup.glob("*.sst"))
    for name, content in sorted(contents(backup).items()):
        for changed in () if backup / name in tables[1:] else damaged(content, rng):
            shutil.rmtree(data)
            shutil.copytree(backup, data)
            (data / name).unlink()
            if changed is not None:
                (data / name).write_bytes(changed)
            is_damaged, rows = read(data)
            if not is_damaged:
                assert rows == ROWS, name
                with closing(open_store(data, "fsync", "ring", "n1")) as store:
                    assert {key: store.get(spaces.OBJECTS, key) for key in ROWS} == ROWS, name


@rocksdb_only
def test_a_manifest_that_ends_after_an_earlier_record_loses_no_table(backup, data):
    (manifest,) = data.glob("MANIFEST-*")
    for end in reversed(list(record_ends(manifest))):
        os.truncate(manifest, end)
        is_damaged, rows = read(data)
        assert rows == ROWS
    assert is_damaged
    shutil.copy(backup / manifest.name, manifest)
    os.truncate(manifest, list(record_ends(manifest))[-3])
    with closing(open_store(data, "fsync", "ring", "n1")) as store:
        assert dict(store.scan(spaces.OBJECTS)) == ROWS
        assert store.undeleted
        store.put(spaces.META, b"acted on the flags", b"")
        store.commit()
        crashed = Path(shutil.copytree(data, data.with_name("crashed")))
    assert read(crashed) == read(data) == (False, ROWS)


@rocksdb_only
@pytest.mark.parametrize("harm", ["missing", "cut", "zeroed"])
def test_a_lost_log_is_reported(data, harm):
    with closing(open_store(data, "fsync", "ring", "n1")) as store:
        store.put(spaces.OBJECTS, b"only in the log", bytes(100))
        store.commit()
        crashed = Path(shutil.copytree(data, data.with_name("crashed")))
    assert not read(crashed)[0]
    (log,) = crashed.glob("*.log")
    if harm == "missing":
        log.unlink()
    else:
        log.write_bytes(log.read_bytes()[:-9] if harm == "cut" else bytes(log.stat().st_size))
    assert read(crashed) == (True, ROWS)


def test_a_store_without_its_rows_is_not_an_intact_empty_store(data):
    for file in data.iterdir():
        if file.name != "ENGINE":
            file.unlink()
    (data / "store.sqlite" if engine_of(data) == "sqlite" else data / "000004.log").touch()
    assert read(data) == (True, {})


# --- copies ---------------------------------------------------------------------------------------


def copy(data: Path, engine: str) -> Path:
    target = data.with_name(f"{data.name}-{engine}")
    with offline.open_salvage_reader(data, data.with_name(f"draft-{data.name}")) as reader:
        offline.write_store(reader, target, engine, lambda _: None)
    return target


@pytest.mark.parametrize("engine", ENGINES)
def test_a_copy_has_every_space_except_the_trees(data, engine):
    with closing(open_store(copy(data, engine), "fsync", "ring", "n1")) as store:
        for space in spaces.ALL:
            expected = {} if space == spaces.TREES else ROWS
            assert dict(store.scan(space, b"key", b"kez")) == expected


@pytest.mark.parametrize("space", [spaces.HINTS, spaces.RING, spaces.DUE])
def test_a_copy_that_lacks_a_row_does_not_get_its_name(data, space, monkeypatch):
    real = offline._engine

    @contextmanager
    def lossy_writer(path):
        with real(path).open_writer(path) as write:
            yield write
            write({bytes([space]) + b"key 007": None})

    monkeypatch.setattr(offline, "_engine", lambda x: real(x)._replace(open_writer=lossy_writer))
    with pytest.raises(StoreError, match="read back"):
        copy(data, "sqlite")
    assert not data.with_name("data-sqlite").exists()


def test_a_copy_of_a_partial_copy_is_still_partial(data):
    with offline.open_salvage_reader(data, data.with_name("first")) as reader:
        reader.is_partial = True
        offline.write_store(reader, data.with_name("partial"), "sqlite", lambda _: None)
    twice = copy(data.with_name("partial"), "sqlite")
    with closing(open_store(twice, "fsync", "ring", "n1")) as store:
        assert store.undeleted


def test_a_store_of_a_newer_format_is_not_copied(data):
    with raw_rows(data) as rows:
        rows[IDENTITY_KEY] = json.dumps({"format": FORMAT + 1, "cluster": "", "node": ""}).encode()
    with pytest.raises(StoreError, match="newer version"):
        copy(data, "sqlite")
