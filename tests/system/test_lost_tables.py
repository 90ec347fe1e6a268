"""A ring of one node that has lost a RocksDB table, with the commands that recover it."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import dynamo

pytest.importorskip("rocksdict")
pytestmark = pytest.mark.heavy

LATEST = {"role": "guest", "order": "paid", "same": "unchanged"}


def run(ring: dynamo.LocalRing, *words: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "dynamo", *map(str, words), "--url", ring.url]
    return subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL)


@pytest.fixture
def ring(tmp_path: Path) -> Iterator[dynamo.LocalRing]:
    """Lose the newest table, after an export."""
    path = tmp_path / "data"
    with dynamo.local(nodes=1, path=path, engine="rocksdb") as ring, ring.client() as kv:
        kv.put_many({"role": "admin", "session": "logged in", "same": "unchanged"}).check()
    older = set(path.rglob("*.sst"))
    with dynamo.local(path=path) as ring, ring.client() as kv:
        kv["role"], kv["order"] = "guest", "paid"
        del kv["session"]
        assert run(ring, "export", tmp_path / "saved.jsonl").returncode == 0
    table = max(set(path.rglob("*.sst")) - older, key=lambda file: file.stat().st_size)
    table.unlink()
    with dynamo.local(path=path) as ring:
        yield ring


def advises_accepting(result: subprocess.CompletedProcess[str]) -> bool:
    return "dynamo repair accept" in " ".join((result.stdout + result.stderr).split())


def assert_lost(kv: dynamo.Client, *keys: str) -> None:
    for key in keys:
        with pytest.raises(dynamo.DataLost, match="accept_loss"):
            kv.get(key)


def test_reads_raise_until_the_loss_is_accepted(ring):
    with ring.client() as kv:
        assert_lost(kv, "role", "session", "order")
        kv["role"] = "editor"
        ring.stop("n1")
        ring.start("n1")
        assert kv["role"] == "editor"
        assert_lost(kv, "order")
        for _ in range(2):
            ring.accept_loss()
        ring.kill("n1")
        ring.start("n1")
        assert (kv["role"], kv.get("order")) == ("editor", None)


def test_export_is_marked_incomplete(ring, tmp_path):
    done = run(ring, "export", tmp_path / "left.jsonl", "--json")
    assert json.loads(done.stdout)["gaps"]
    assert '"same"' in (tmp_path / "left.jsonl").read_text()
    assert run(ring, "rollback", tmp_path / "left.jsonl", "--delete-new", "--yes").returncode != 0


def test_a_later_backup_is_valid_but_no_complete_source(ring, tmp_path):
    backup = tmp_path / "backup"
    assert run(ring, "backup", backup).returncode == 0
    assert run(ring, "rollback", backup, "--delete-new", "--yes").returncode != 0
    salvage = subprocess.run(
        [sys.executable, "-m", "dynamo", "salvage", backup], capture_output=True
    )
    assert salvage.returncode == 5
    with ring.client() as kv:
        assert_lost(kv, "role")


def test_import_restores_its_keys_and_leaves_a_deleted_one_unreadable(ring, tmp_path):
    for _ in range(2):
        imported = run(ring, "import", tmp_path / "saved.jsonl")
        assert (imported.returncode, advises_accepting(imported)) == (0, True)
        with ring.client() as kv:
            assert {key: kv[key] for key in LATEST} == LATEST
            assert_lost(kv, "session")
    assert run(ring, "repair", "accept").returncode == 0
    assert run(ring, "health").returncode == 0


def test_rollback_of_everything_ends_the_loss(ring, tmp_path):
    partial = run(ring, "rollback", tmp_path / "saved.jsonl", "--key", "role", "--yes")
    assert (partial.returncode, advises_accepting(partial)) == (0, True)
    whole = run(ring, "rollback", tmp_path / "saved.jsonl", "--delete-new", "--yes")
    assert (whole.returncode, advises_accepting(whole)) == (0, False)
    with ring.client() as kv:
        assert {entry.key: entry.value for entry in kv.scan()} == LATEST
        assert kv.get("unknown") is None
