"""Files with users' data are readable only by their owner, with a umask of 022."""

from __future__ import annotations

import os
import stat
import sys
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.main import main
from dynamo.operations.bulk.export_file import ExportFile, ExportScope, ExportTotals
from dynamo.operations.bulk.streams import open_stdout
from dynamo.osutil import fsync
from dynamo.storage.engines import is_rocksdb_installed
from dynamo.storage.file_identity import identity_of
from tests.support.waiting import until

ENGINES = ["sqlite", *["rocksdb"] * is_rocksdb_installed()]


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def exposed(directory: Path) -> list[str]:
    """Return the files below a directory that other users have rights to."""
    files = [path for path in directory.rglob("*") if path.is_file()]
    assert files
    return sorted(str(x.relative_to(directory)) for x in files if mode_of(x) & 0o077)


def run(*words: object) -> None:
    assert main([str(word) for word in words]) == 0


def open_export(path: Path) -> ExportFile:
    file = ExportFile(path, ExportScope("ring", "tag", 16, b""), ExportTotals())
    file.open(restart=False)
    return file


@pytest.fixture
def created(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The mode of each draft before it is given that of the file that it replaces."""
    modes, inherit = [], fsync.inherit_access

    def record(descriptor: int, path: Path) -> None:
        modes.append(stat.S_IMODE(os.fstat(descriptor).st_mode))
        inherit(descriptor, path)

    monkeypatch.setattr(fsync, "inherit_access", record)
    monkeypatch.setattr("dynamo.operations.bulk.export_file.inherit_access", record)
    return modes


@pytest.mark.parametrize("name", ["keys.jsonl", "keys.jsonl.gz"])
def test_an_export_and_its_drafts_are_private_from_the_start(tmp_path, created, name):
    export = open_export(tmp_path / name)
    export.write(b"secret\n")
    assert exposed(tmp_path) == []
    export.finish()
    assert mode_of(tmp_path / name) == 0o600
    assert set(created) == {0o600}


@pytest.mark.parametrize("name", ["keys.jsonl", "keys.jsonl.gz"])
def test_an_export_that_replaces_a_file_keeps_its_mode(tmp_path, name):
    (tmp_path / name).touch(0o640)
    open_export(tmp_path / name).finish()
    assert mode_of(tmp_path / name) == 0o640


@pytest.mark.parametrize("name", ["keys.jsonl", "keys.jsonl.gz"])
def test_an_export_is_private_although_it_resumes_readable_drafts(tmp_path, name):
    open_export(tmp_path / name).close()
    (tmp_path / f"{name}.partial.gz").touch()
    for draft in tmp_path.iterdir():
        draft.chmod(0o644)
    open_export(tmp_path / name).finish()
    assert mode_of(tmp_path / name) == 0o600


def test_the_draft_of_a_private_file_is_never_readable(tmp_path, created):
    (tmp_path / "private").touch(0o600)
    fsync.write_synced(tmp_path / "private", "text")
    fsync.write_synced(tmp_path / "public", "text")
    assert created == [0o600, 0o644]


def test_a_redirected_export_is_private_unless_its_file_existed(tmp_path, monkeypatch):
    new, old = tmp_path / "new", tmp_path / "old"
    old.touch()
    if not (created_ns := identity_of(old)[1]):
        pytest.skip("the file system has no creation times")
    until(lambda: old.touch() or old.stat().st_ctime_ns > created_ns + 1_000_000)
    for path in (new, old):
        with path.open("w") as file, monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", file)
            with open_stdout() as write:
                write(b"secret\n")
    assert (mode_of(new), mode_of(old)) == (0o600, 0o644)


@pytest.mark.thorough
@pytest.mark.net
@pytest.mark.parametrize("engine", ENGINES)
def test_stores_and_their_copies_are_private_without_authentication(tmp_path, engine):
    path, out = tmp_path / "ring", tmp_path / "out"
    data = path / "n1" / "data"
    out.mkdir()
    with dynamo.local(1, path, engine=engine, auth=False) as ring, ring.client(timeout=30) as kv:
        kv["password"] = "sesame"
        run("export", out / "keys.jsonl.gz", "--url", ring.url)
        run("backup", out / "written", "--url", ring.url)
        run("backup", out / "fetched", "--fetch", "--url", ring.url)
        assert exposed(data) == []
        assert mode_of(path / "n1" / "node.log") == 0o600
    for target in ENGINES:
        run("salvage", data, "--into", out / target, "--engine", target)
    run("salvage", out / "fetched" / "n1", "--into", out / "salvaged")
    data.rename(out / "old")
    run("restore", out / "fetched" / "n1", "-c", path / "n1" / "node.toml")
    assert exposed(data) == exposed(out) == []
