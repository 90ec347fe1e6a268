"""`dynamo restore` verifies what it reads and writes, and changes nothing if it fails."""

from __future__ import annotations

import errno
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import dynamo
from dynamo.admin.progress import wait_until
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.operations.backups import restore as backups
from dynamo.server.snapshots.manifest import BackupError
from dynamo.storage.engines import engine_of
from dynamo.storage.losses import Losses
from tests.support.commands import Out, run_json, run_text
from tests.support.plugins.engines import hide_rocksdict

pytestmark = [pytest.mark.thorough, pytest.mark.net, pytest.mark.timeout(180)]

KEYS = 200
RESTORE = ("restore", "saved/n1", "-c", "ring/n1/node.toml")
DATA, SECRET = Path("ring/n1/data"), Path("ring/cluster.secret")


@pytest.fixture(
    scope="module", params=[pytest.param("rocksdb", marks=pytest.mark.rocksdb), "sqlite"]
)
def original(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a stopped ring of two nodes, and two backups of it."""
    folder = tmp_path_factory.mktemp("original")
    with dynamo.local(nodes=2, path=folder / "ring", partitions=8, engine=request.param) as ring:
        with ring.client(timeout=10, w="all") as kv:
            kv.put_many({f"k{x}": os.urandom(500) for x in range(KEYS + 1)}).check()
            kv.delete(f"k{KEYS}")
        for name in ("saved", "later"):
            assert main(["backup", str(folder / name), "--url", ring.url]) == exits.OK
    for name in ("ring", "saved"):
        shutil.copytree(folder / name, folder / "pristine" / name)
    return folder


@pytest.fixture(autouse=True)
def in_fresh_copy(original: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The ring stays at its path, because a copy elsewhere would be a separate ring."""
    monkeypatch.chdir(original)
    for name in ("ring", "saved"):
        shutil.rmtree(name)
        shutil.copytree(Path("pristine", name), name)


def contents() -> dict[Path, bytes | None]:
    return {x: x.read_bytes() if x.is_file() else None for x in Path("ring").rglob("*")}


def largest(name: str = "n1") -> Path:
    return max(Path("saved", name, "data").iterdir(), key=lambda file: file.stat().st_size)


def overwrite(file: Path) -> None:
    with file.open("r+b") as stream:
        stream.seek(file.stat().st_size // 2)
        stream.write(bytes(5_000))


def as_of_an_earlier_release() -> None:
    fields = ("node", "cluster", "wall_ms", "bytes", "keys", "ring_version", "took_ms")
    for file in Path("saved").glob("*/backup.json"):
        note = json.loads(file.read_text())
        file.write_text(json.dumps({name: note[name] for name in fields}))


@pytest.mark.parametrize("has_checksums", [True, False])
def test_the_reported_keys_are_counted(capsys: Out, has_checksums: bool) -> None:
    if not has_checksums:
        as_of_an_earlier_release()
    report = run_json(capsys, *RESTORE)
    assert (report["keys"], report["problems"]) == (KEYS, [])
    assert not Losses(DATA).gaps


@pytest.mark.parametrize(
    ("damage", "has_checksums", "options"),
    [(Path.unlink, True, ()), (overwrite, True, ("--dry-run",)), (overwrite, False, ())],
)
def test_a_corrupt_backup_is_refused_without_changes(
    capsys: Out, damage: Callable[[Path], None], has_checksums: bool, options: tuple[str, ...]
) -> None:
    if not has_checksums:
        as_of_an_earlier_release()
    damage(largest())
    before = contents()
    _, err = run_text(capsys, *RESTORE, *options, code=exits.REFUSED)
    assert "salvage" in err
    assert "--force" in err
    assert contents() == before


def test_a_backup_of_the_other_engine_is_restored_without_modifying_it(
    capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = engine_of(Path("saved/n1/data"))
    monkeypatch.setenv("DYNAMO_NODE_ENGINE", "sqlite" if saved == "rocksdb" else "rocksdb")
    _, err = run_text(capsys, *RESTORE, code=exits.REFUSED)
    assert "mv " not in err
    assert f'set node.engine to "{saved}"' in err
    monkeypatch.setenv("DYNAMO_NODE_ENGINE", str(saved))
    assert run_json(capsys, *RESTORE)["keys"] == KEYS


@pytest.mark.parametrize(
    "original", [pytest.param("rocksdb", marks=pytest.mark.rocksdb)], indirect=True
)
def test_a_backup_is_converted_into_a_new_directory_for_a_host_without_rocksdict(
    capsys: Out, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with monkeypatch.context() as patch:
        hide_rocksdict(patch)
        _, err = run_text(capsys, *RESTORE, code=exits.REFUSED)
    assert "mv " not in err
    command = err.splitlines()[-1].replace("NEW", str(tmp_path / "new")).split()
    assert f"the {KEYS} keys" in run_text(capsys, *command[1:])[1]
    assert engine_of(tmp_path / "new") == "sqlite"
    run_json(capsys, "verify", "saved")


def test_a_backup_with_a_corrupt_manifest_can_still_be_salvaged(capsys: Out) -> None:
    Path("saved/n1/backup.json").write_text("{")
    assert "dynamo salvage" in run_text(capsys, *RESTORE, code=exits.REFUSED)[1]


def test_a_forced_restore_recovers_missing_keys_from_another_replica(capsys: Out) -> None:
    overwrite(largest())
    report = run_json(capsys, *RESTORE, "--force")
    assert report["problems"]
    assert report["keys"] < KEYS
    assert Losses(DATA).gaps
    with dynamo.local(nodes=2, path="ring", partitions=8) as ring:
        ring.wait_converged(60)
        ring.stop("n2")
        with ring.client(timeout=10, r=1) as kv:
            assert wait_until(lambda: all(kv.get(f"k{x}") for x in range(KEYS)), 30, 0.2)


def test_a_scan_resumes_after_a_restore(capsys: Out) -> None:
    with dynamo.local(nodes=2, path="ring", partitions=8) as ring, ring.client(timeout=30) as kv:
        next(scan := kv.scan())
    for name in ("n1", "n2"):
        run_json(capsys, "restore", f"saved/{name}", "-c", f"ring/{name}/node.toml")
    with dynamo.local(nodes=2, path="ring", partitions=8) as ring, ring.client(timeout=30) as kv:
        ring.wait_converged(60)
        assert len(list(kv.scan(after=scan.cursor))) == KEYS - 1


def test_a_forced_restore_reports_no_loss_if_the_store_is_intact(capsys: Out) -> None:
    Path("saved/n1/cluster.secret").write_text("corrupt")
    report = run_json(capsys, *RESTORE, "--force")
    assert (report["keys"], len(report["problems"]), Losses(DATA).gaps) == (KEYS, 1, [])
    SECRET.unlink()
    run_text(capsys, *RESTORE, "--force", code=exits.REFUSED)
    assert not SECRET.exists()


def _fill_disk(source: Path, target: Path) -> None:
    target.write_bytes(b"part")
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _copy_wrongly(source: Path, target: Path) -> None:
    target.write_bytes(source.read_bytes()[::-1])


def _interrupt_last_rename(path: Path, target: Path) -> None:
    if path.name == "data.part":
        raise KeyboardInterrupt
    os.rename(path, target)


@pytest.mark.parametrize(
    "fault",
    [
        (shutil, "copyfile", _fill_disk),
        (shutil, "copyfile", _copy_wrongly),
        (Path, "rename", _interrupt_last_rename),
    ],
    ids=lambda fault: fault[2].__name__,
)
def test_a_failed_restore_leaves_the_directory_and_the_secret_as_they_were(
    monkeypatch: pytest.MonkeyPatch, fault: Any
) -> None:
    SECRET.unlink()
    before = contents()
    with monkeypatch.context() as patch:
        patch.setattr(*fault)
        with pytest.raises((BackupError, KeyboardInterrupt)):
            backups.restore(Path("saved/n1"), DATA, SECRET, lambda _: None)
    assert contents() == before


def test_a_backup_in_the_place_of_the_temporary_directory_is_kept(capsys: Out) -> None:
    Path("saved/n1").rename(draft := DATA.with_name("data.part"))
    run_text(capsys, "restore", str(draft), *RESTORE[2:], code=exits.REFUSED)
    assert (draft / "backup.json").exists()


def test_parts_of_different_runs_in_one_directory_are_refused(capsys: Out) -> None:
    assert not run_json(capsys, *RESTORE, "--dry-run")["warnings"]
    shutil.rmtree("saved/n2")
    shutil.copytree("later/n2", "saved/n2")
    out, _ = run_text(capsys, *RESTORE, "--dry-run", "--json")
    (warning,) = json.loads(out)["warnings"]
    assert "saved/n2" in warning
    before = contents()
    _, err = run_text(capsys, *RESTORE, code=exits.REFUSED)
    assert "--allow-mixed-backups" in err
    assert contents() == before


def test_a_neighbour_that_was_just_restored_from_another_run_is_reported(
    capsys: Out, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def warnings(run: str, name: str) -> list[str]:
        monkeypatch.setenv("DYNAMO_NODE_DATA_DIR", str(tmp_path / name))
        argv = "restore", f"{run}/{name}", "-c", f"ring/{name}/node.toml"
        out, _ = run_text(capsys, *argv, "--allow-mixed-backups", "--json")
        return list(json.loads(out)["warnings"])

    assert not warnings("later", "n1")
    assert warnings("saved", "n2")
    assert warnings("later", "n1")
    assert not warnings("saved", "n1")
