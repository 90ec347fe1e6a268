"""A workstation or host whose Python lacks rocksdict, and backups that must not change."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import dynamo
import dynamo.admin
from dynamo.admin.progress import ignore_progress
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.operations.hosts import ring as host_checks
from dynamo.storage import engines
from tests.support.commands import run_json, run_text

pytestmark = [pytest.mark.rocksdb, pytest.mark.net, pytest.mark.thorough]


@pytest.fixture
def ring(tmp_path, monkeypatch):
    """One node with RocksDB, which this process cannot open."""
    monkeypatch.chdir(tmp_path)
    with dynamo.local(nodes=1, path="ring", engine="rocksdb", partitions=8) as started:
        with started.client(timeout=30) as kv:
            kv["tea"] = 3
        monkeypatch.setenv("DYNAMO_URL", started.url)
        monkeypatch.setattr(engines, "has_rocksdb", lambda: False)
        yield started


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in Path(folder).rglob("*")}


def fetch(capsys, name, code=exits.OK):
    result = run_json(capsys, "backup", f"saved/{name}", "--fetch", "--keep", "1", code=code)
    return [Path(path).name for path in result["deleted"]]


def test_the_nightly_job_prunes_once_the_node_has_checked_the_rows(ring, capsys):
    assert [fetch(capsys, name) for name in "123"] == [[], ["1"], ["2"]]
    assert "intact" in host_checks.verify(Path("saved/3"), ignore_progress)
    table = max(Path("saved/3/n1/data").glob("*.sst"), key=lambda x: x.stat().st_size)
    table.unlink()
    with pytest.raises(dynamo.admin.Unhealthy, match="missing"):
        host_checks.verify(Path("saved/3"), ignore_progress)


def test_no_command_or_advice_changes_a_backup(ring, capsys):
    fetch(capsys, "1")
    ring.stop("n1")
    before = contents("saved")
    for words in (
        ["salvage", "saved/1"],
        ["salvage", "saved/1/n1", "--into", "new", "--engine", "sqlite"],
        ["restore", "saved/1", "-c", "ring/n1/node.toml"],
        ["verify", "saved/1"],
    ):
        check_advice(capsys, words)
    ring.start("n1")
    check_advice(capsys, ["rollback", "saved/1", "--dry-run"])
    run_text(capsys, "salvage", "saved/1/n1", "--into", "saved/1/n1/new", code=exits.REFUSED)
    run_text(capsys, "keys", "renew", "saved/1/n1/cluster.secret", code=exits.USAGE)
    assert contents("saved") == before
    assert not Path("new").exists()


def check_advice(capsys, words):
    capsys.readouterr()
    assert main(words) != exits.OK
    advice = " ".join(capsys.readouterr().err.split())
    assert "python3.14 -m venv" in advice, advice
    assert " mv " not in advice


def test_config_check_refuses_a_store_that_it_cannot_open_or_must_not_change(
    ring, capsys, monkeypatch
):
    fetch(capsys, "1")
    assert run_json(capsys, "version")["runtimes"]["n1"]["engine"] == "rocksdb"
    out, _ = run_text(capsys, "config", "check", "ring/n1/node.toml", code=exits.USAGE)
    assert "python3.14" in out
    assert "empty" not in out
    monkeypatch.setattr(engines, "has_rocksdb", lambda: True)
    run_text(capsys, "config", "check", "ring/n1/node.toml")
    ring.stop("n1")
    monkeypatch.setenv("DYNAMO_NODE_DATA_DIR", str(Path("saved/1/n1/data").absolute()))
    out, _ = run_text(capsys, "config", "check", "ring/n1/node.toml", code=exits.USAGE)
    assert "part of the backup" in " ".join(out.split())
    before = contents("saved")
    node = subprocess.run(
        [sys.executable, "-m", "dynamo", "node", "start", "-c", "ring/n1/node.toml"],
        capture_output=True,
        timeout=60,
    )
    assert (node.returncode, contents("saved")) == (exits.USAGE, before)
