"""`dynamo backup --keep` deletes only what a newer, verified backup replaces."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from dynamo.admin.progress import wait_until
from dynamo.cli.main import main
from dynamo.embedded.ring import LocalRing, local
from dynamo.operations.backups.directory import locked
from dynamo.server.startup import permit
from tests.support.commands import Out, run_json, run_text

pytestmark = pytest.mark.net


@pytest.fixture
def ring(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalRing]:
    with local(nodes=3, path=tmp_path / "ring", partitions=8) as made:
        monkeypatch.setenv("DYNAMO_URL", made.url)
        (tmp_path / "saved").mkdir()
        monkeypatch.chdir(tmp_path / "saved")
        with made.client(timeout=10) as kv:
            kv.put("tea", 3, w="all")
        yield made


def nightly(capsys: Out, name: str, keep: int = 1) -> tuple[list[str], dict[str, str]]:
    """Take a backup. Return the names of those deleted, and the reason for each one kept."""
    run_text(capsys, "health", "--wait", "60s")
    report = run_json(capsys, "backup", name, "--fetch", "--keep", str(keep))
    deleted = sorted(Path(path).name for path in report["deleted"])
    return deleted, {Path(path).name: why for path, why in report["kept"].items()}


def copy(source: str, target: str, **changes: object) -> Path:
    """Copy a backup with changed notes. None deletes a field."""
    shutil.copytree(source, target)
    for file in Path(target).glob("*/backup.json"):
        note = json.loads(file.read_text()) | changes
        file.write_text(json.dumps({key: x for key, x in note.items() if x is not None}))
    return Path(target)


def test_only_older_fetched_backups_of_the_ring_are_deleted(ring: LocalRing, capsys: Out) -> None:
    nightly(capsys, "1")
    copy("1", "earlier-release", run=None, prepared=None, lost_ms=None, wall_ms=1)
    shutil.rmtree(copy("1", "incomplete", wall_ms=2) / "n2")
    copy("1", "other-ring", cluster="other")
    copy("1", "not-fetched", files=None)
    copy("1", "future", wall_ms=1 << 50)
    (copy("1", "annotated") / "notes.txt").touch()
    Path("link").symlink_to(copy("1", "../elsewhere"))
    Path("linked-parts").mkdir()
    for name in ring.nodes:
        Path("linked-parts", name).symlink_to(Path("1", name).resolve())
    with locked(copy("1", "in-use")):
        deleted, kept = nightly(capsys, "2", keep=2)
    assert deleted == ["earlier-release", "incomplete"]
    assert " ".join(sorted(kept)) == "1 annotated future in-use linked-parts not-fetched other-ring"


def test_a_damaged_backup_does_not_count(ring: LocalRing, capsys: Out) -> None:
    nightly(capsys, "1")
    nightly(capsys, "2", keep=2)
    Path("2/n1/node.toml").write_text("damaged")
    deleted, kept = nightly(capsys, "3", keep=2)
    assert (deleted, kept["1"]) == ([], "it is one of the newest 2")
    assert "wrong checksum" in kept["2"]
    assert nightly(capsys, "4", keep=2)[0] == ["1", "2"]


@pytest.mark.thorough
def test_the_last_backup_before_a_loss_stays(ring: LocalRing, capsys: Out) -> None:
    def restart(*emptied: str, backup: str = "") -> None:
        for name in ring.nodes:
            ring.kill(name)
        for name in emptied:
            shutil.rmtree(ring.path / name / "data")
            if backup:
                file = str(ring.path / name / "node.toml")
                run_json(capsys, "restore", f"{backup}/{name}", "-c", file)
        if [*emptied] == ring.nodes and not backup:
            permit.issue(ring.path / name / "node.toml" for name in emptied)
        for name in ring.nodes:
            ring.start(name)

    nightly(capsys, "1")
    restart("n2")
    assert nightly(capsys, "2") == (["1"], {})
    restart(*ring.nodes)
    assert "from before the ring was recreated" in nightly(capsys, "3")[1]["2"]
    assert nightly(capsys, "4")[0] == ["3"]
    restart(*ring.nodes, backup="2")
    assert sorted(nightly(capsys, "5")[1]) == ["2", "4"]
    restart("n1", "n3")
    assert "the data of n1 and n3 was lost" in nightly(capsys, "6")[1]["5"]
    deleted, kept = nightly(capsys, "7")
    assert (deleted, sorted(kept)) == (["6"], ["2", "4", "5"])


@pytest.mark.thorough
def test_a_loss_on_a_later_node_with_fewer_replicas_is_noticed(
    ring: LocalRing, capsys: Out
) -> None:
    nightly(capsys, "1")
    ring.change([{"verb": "join", "node": ring.add_node()}])
    ring.set_replicas(1)
    ring.kill("n4")
    shutil.rmtree(ring.path / "n4" / "data")
    ring.start("n4")

    def is_reported() -> bool:
        main(["health"])
        return "no other node has them" in capsys.readouterr().out

    assert wait_until(is_reported, 60, 0.1)
    report = run_json(capsys, "backup", "2", "--fetch", "--keep", "1")
    assert report["deleted"] == []
    assert "from before the ring reported lost keys" in report["kept"][str(Path("1").resolve())]
