"""`dynamo backup --fetch`, its retention, and `dynamo verify`."""

from __future__ import annotations

import json
import os
import shutil
import time
from pathlib import Path

import pytest

import dynamo
from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import wait_until
from dynamo.cli.common import exits
from dynamo.operations.backups import parallel
from dynamo.operations.backups.node_fetch import FetchContext, NodeFetch
from dynamo.server.snapshots.manifest import BackupError, read_manifest
from tests.support.commands import Out, run_json, run_text
from tests.support.rings.processes.secure import SecureProcessRing
from tests.support.rings.processes.secure import ring as ring

pytestmark = pytest.mark.thorough

NAMES = ("n1", "n2", "n3")


def answering() -> dict[str, object]:
    """Return the nodes that accept the access key in the environment."""
    connection = AdminConnection(None, 1)
    return connection.transport.ring(connection.seeds(), 1, enough=0)


def fill(ring: SecureProcessRing) -> dict[str, bytes]:
    ring.start(*NAMES)
    ring.await_health()
    values = {f"k{number}": os.urandom(20_000) for number in range(30)}
    with dynamo.connect(timeout=10) as kv:
        for key, value in values.items():
            kv.bucket("shop").put(key, value, w="all")
    return values


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.timeout(180)
@pytest.mark.parametrize("engine", [pytest.param("rocksdb", marks=pytest.mark.rocksdb), "sqlite"])
def test_a_fetched_backup_verifies_rolls_back_and_restores(
    ring: SecureProcessRing, capsys: Out, monkeypatch: pytest.MonkeyPatch, engine: str
) -> None:
    monkeypatch.setenv("DYNAMO_NODE_ENGINE", engine)
    values = fill(ring)
    run_json(capsys, "backup", "nightly/1", "--fetch")
    assert "SKIPPED" in run_text(capsys, "backup", "nightly/1", "--fetch", code=exits.UNHEALTHY)[0]
    deleted = run_json(capsys, "backup", "nightly/2", "--fetch", "--keep", "1")["deleted"]
    assert deleted == [str(Path("nightly/1").resolve())]
    assert wait_until(lambda: not [*Path().glob("n?/*/backup.fetch/*")], 10, 0.05)
    assert not Path("nightly/2/n1").stat().st_mode & 0o077
    assert run_json(capsys, "verify", "nightly/2")["buckets"] == [{"bucket": "shop", "keys": 30}]
    run_json(capsys, "delete", "k1", "-b", "shop")
    run_json(capsys, "rollback", "nightly/2", "-b", "shop", "--yes")
    with dynamo.connect(timeout=10) as kv:
        assert kv.bucket("shop").get("k1") == values["k1"]

    ring.kill(*NAMES)
    for name in NAMES:
        shutil.rmtree(Path(name, name))
        run_json(capsys, "restore", f"nightly/2/{name}", "-c", f"{name}/{name}.toml")
    ring.start(*NAMES)
    ring.await_health()
    with dynamo.connect(timeout=10) as kv:
        assert {key: kv.bucket("shop").get(key) for key in values} == values

    assert not run_json(capsys, "verify", "nightly/2")["problems"]  # nothing has modified it
    largest = max(Path("nightly/2/n1/data").iterdir(), key=lambda path: path.stat().st_size)
    with largest.open("r+b") as file:
        file.seek(50_000)
        file.write(b"corrupt")
    shutil.rmtree("nightly/2/n3")
    problems = run_json(capsys, "verify", "nightly/2", code=exits.UNHEALTHY)["problems"]
    assert problems[:2] == [f"{largest} has a wrong checksum", "there is no backup of n3"]


@pytest.mark.net
@pytest.mark.timeout(180)
def test_a_fetch_is_limited_resumed_and_checked(
    ring: SecureProcessRing, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DYNAMO_TUNING_TRANSFER_BYTES_PER_S", "65536")
    fill(ring)
    read, reads, pauses = NodeFetch._read, [], []
    monkeypatch.setattr(parallel, "sleep", pauses.append)
    monkeypatch.setattr(parallel, "monotonic", lambda: time.monotonic() + sum(pauses))

    def unreliable(self, name, offset):
        reads.append((self.held["id"], name, offset))
        if len(reads) == 8:
            raise BackupError("no response")
        data = read(self, name, offset)
        return data[::-1] if name == "node.toml" and not Path("corrupted").exists() else data

    monkeypatch.setattr(NodeFetch, "_read", unreliable)
    fetch = "backup", "saved", "--fetch", "--node", "n1"
    assert run_json(capsys, *fetch, code=exits.UNHEALTHY)["missing"] == {"n1": "no response"}
    assert "wrong checksum" in run_json(capsys, *fetch, code=exits.UNHEALTHY)["missing"]["n1"]
    assert reads[8] == reads[7]
    assert reads[8][2] > 0
    assert not Path("saved/n1").exists()
    Path("corrupted").touch()
    run_json(capsys, *fetch)
    assert len(reads) == len({*reads}) + 2
    assert sum(pauses) > 3  # of the 9 s that 600 kB take at this limit


@pytest.mark.net
@pytest.mark.timeout(180)
def test_a_fetch_needs_both_roles_is_audited_and_reaches_only_the_backup(
    ring: SecureProcessRing, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(ring)
    for name, roles, lacks in (
        ("operator", ["admin"], "read"),
        ("partial", ["admin", "read:shop"], "read"),
        ("reader", ["read", "metrics"], "admin"),
    ):
        run_json(capsys, "keys", "new", name, *(f"--allow={role}" for role in roles))
        with monkeypatch.context() as patch:
            patch.setenv("DYNAMO_KEY", f"{name}.key")
            assert wait_until(lambda: len(answering()) == 3, 30, 0.1)
            _, err = run_text(capsys, "backup", "saved", "--fetch", code=exits.FAILED)
        assert f"the role '{lacks}'" in " ".join(err.split())
    connection = AdminConnection(None, 10)
    context, nothing = FetchContext(connection, None, None, None), {"bytes_per_s": 0, "files": {}}
    fetch = NodeFetch(context, connection.ring().nodes["n1"], Path("saved"), nothing)
    held = json.loads(fetch._ask(30, "take", offset=1))  # no field keeps it out of the audit log
    assert "a backup was requested" in Path("n1/n1/audit.log").read_text()
    for name in ("../../../../n1.key", str(Path("n1/n1.key").absolute()), "data", "data/../id"):
        with pytest.raises(BackupError, match="no such file"):
            fetch._ask(10, "read", id=held["id"], file=name, size=100)
    for ident, offset in (("guessed", 0), (held["id"], -1)):
        with pytest.raises(BackupError):
            fetch._ask(10, "read", id=ident, file="node.toml", offset=offset, size=100)
    with pytest.raises(BackupError, match="being fetched"):
        fetch._ask(30, "take")
    assert "a request was refused" in Path("n1/n1/audit.log").read_text()


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"node": 1}'])
def test_an_invalid_note_is_an_error(tmp_path: Path, text: str) -> None:
    (tmp_path / "backup.json").write_text(text)
    with pytest.raises(BackupError, match="cannot read"):
        read_manifest(tmp_path)
