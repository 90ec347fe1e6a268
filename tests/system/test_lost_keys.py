"""Real nodes: keys that no replica has are reported until an operator restores or accepts them."""

from __future__ import annotations

import json
import os
import shutil

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.embedded.pidfile import until
from dynamo.server.disk import rebuild
from dynamo.storage.engines import SQLITE_FILE
from tests.support.commands import run_json, run_text

pytestmark = [pytest.mark.net, pytest.mark.heavy]

KEYS = {f"key{number}": os.urandom(200) for number in range(600)}


def damage(data, engine):
    """Zero a sector of the largest table, or the header of the database."""
    if engine == "sqlite":
        file, offset = data / SQLITE_FILE, 0
    else:
        file = max(data.glob("*.sst"), key=lambda path: path.stat().st_size)
        offset = file.stat().st_size // 2 // 4096 * 4096
    with file.open("r+b") as opened:
        opened.seek(offset)
        opened.write(bytes(4096))


def missing(ring):
    """Count the keys that raise. A lost one must not be read as absent."""
    with ring.client(timeout=30) as kv:
        results = kv.get_many(list(KEYS), raise_on_error=False)
    assert not results.missing
    assert all(isinstance(error, dynamo.DataLost) for error in results.failed.values())
    return len(results.failed)


def replace_disks(ring, *names):
    for name in names:
        ring.stop(name)
        shutil.rmtree(ring.path / name / "data")


@pytest.mark.parametrize(("engine", "remedy"), [("rocksdb", "import"), ("sqlite", "rollback")])
def test_lost_keys_are_reported_until_a_backup_brings_them_back(
    engine, remedy, tmp_path, monkeypatch, capsys
):
    if engine == "rocksdb":
        pytest.importorskip("rocksdict")

    def shown(*words, code=exits.UNHEALTHY):
        return " ".join(run_text(capsys, *words, code=code)[0].split())

    def gone():
        losses = [x.get("gaps", {}).get("gone") for x in run_json(capsys, "status")["nodes"]]
        return [loss for loss in losses if loss and loss["arcs"]]

    with dynamo.local(3, tmp_path / "ring", engine=engine, partitions=4) as ring:
        monkeypatch.setenv("DYNAMO_URL", ring.url)
        data, export, backup = ring.path / "n1/data", tmp_path / "keys.jsonl", tmp_path / "backup"
        with ring.client(timeout=30) as kv:
            kv.put_many(KEYS).check()
            kv.wait_converged(60)
        export.write_text(run_text(capsys, "export")[0])
        run_text(capsys, "backup", str(backup))  # RocksDB also moves the rows into a table
        peers = data / rebuild.PEERS_FILE
        assert engine != "sqlite" or until(
            lambda: peers.exists() and json.loads(peers.read_text())["replicated"], 30
        )
        ring.stop("n1")
        damage(data, engine)
        replace_disks(ring, "n2", "n3")
        for name in "n2", "n3", "n1":
            ring.start(name)
        if engine == "sqlite":  # the ring's state is lost with the database
            run_text(capsys, "node", "bootstrap", "-c", str(ring.path / "n2/node.toml"))
        dynamo.connect(ring.url, wait=60).close()
        assert until(gone, 60)
        assert "LOST" in shown("repair", "--scrub")
        unreadable, lost = missing(ring), gone()[0]["keys"]
        count = "an unknown number of" if engine == "sqlite" else lost
        # A lost range can include the intact keys at its ends.
        assert unreadable == len(KEYS) if engine == "sqlite" else 0 < lost <= unreadable < len(KEYS)

        replace_disks(ring, "n1")
        ring.start("n1")
        assert until(gone, 60)
        assert "LOST" in shown("repair")
        for text in shown("health"), shown("doctor"), shown("status", code=exits.OK):
            assert f"{count} keys" in text
            assert "dynamo repair accept" in text
        metric = f'dynamo_lost_keys{{state="gone"}} {1 if engine == "sqlite" else lost}.0 '
        assert metric in shown("metrics", "n1", code=exits.OK)

        if remedy == "import":
            run_text(capsys, "import", str(export))
        else:
            run_text(capsys, "rollback", str(backup), "--yes", "--allow-other-ring")
        assert missing(ring) == 0
        assert not gone()
        run_text(capsys, "health", "--wait", "60s")
