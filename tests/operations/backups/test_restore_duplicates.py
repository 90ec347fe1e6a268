"""`dynamo restore` refuses to create a second process of a node that is running elsewhere."""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dynamo.cli.common import exits
from dynamo.operations.backups import restore_duplicates
from dynamo.operations.backups.restore_job import COPY_PROCEDURE
from tests.support import ROOT
from tests.support.commands import Out, run_json, run_text
from tests.support.plugins.ports import port_ranges

pytestmark = [pytest.mark.thorough, pytest.mark.net, pytest.mark.timeout(180)]

RESTORE = ("restore", "saved/n1", "-c", "drill/n1.toml")


class Drill:
    """Two nodes running in `production`, a backup, and their files at other ports in `drill`."""

    def __init__(self, capsys: Out) -> None:
        self.capsys = capsys
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.first_ports = port_ranges(6)

    def create(self, monkeypatch: pytest.MonkeyPatch, *options: str) -> None:
        client, peer = map(str, self.first_ports)
        options += "--nodes", "2", "--client-port", client, "--peer-port", peer
        report = run_json(self.capsys, "config", "init", "production", *options)
        monkeypatch.setenv("DYNAMO_URL", report["url"])
        if "--secure" in options:
            monkeypatch.setenv("DYNAMO_KEY", "production/admin.key")
        self.start("production/n1", "production/n2")
        run_json(self.capsys, "health", "--wait", "60s")
        run_json(self.capsys, "backup", "saved")
        Path("drill").mkdir()
        for pattern in ("*.toml", "n?.key", "cluster.secret"):
            for file in Path("production").glob(pattern):
                shutil.copy2(file, "drill")
        for name in ("n1", "n2"):
            self.move(f"drill/{name}", {0: 2, 1: 3})

    def move(self, node: str, offsets: dict[int, int]) -> None:
        """Replace ports in a node's file, given their offsets in the ranges."""
        ports = {f":{x + a}": f":{x + b}" for x in self.first_ports for a, b in offsets.items()}
        file = Path(f"{node}.toml")
        file.write_text(re.sub("|".join(ports), lambda match: ports[match[0]], file.read_text()))

    def address(self, offset: int) -> str:
        return f"127.0.0.1:{self.first_ports[0] + offset}"

    def start(self, *nodes: str) -> None:
        for node in nodes:
            command = [sys.executable, "-m", "dynamo", "node", "start", "-c", f"{node}.toml"]
            self.processes[node] = subprocess.Popen(command, stdout=subprocess.PIPE)
        assert all(self.processes[node].stdout.readline() for node in nodes)

    def kill(self, *nodes: str) -> None:
        for node in nodes:
            self.processes[node].kill()
            self.processes.pop(node).communicate()

    def move_original(self) -> None:
        """Restart n1 at the fifth address, and wait until n2 has learned that."""
        self.kill("production/n1")
        self.move("production/n1", {0: 4})
        self.start("production/n1")
        url = f"dynamo://{self.address(1)}"
        run_json(self.capsys, "health", "--wait", "60s", "--url", url)

    def refusal(self, *argv: str) -> str:
        return " ".join(run_text(self.capsys, *(argv or RESTORE), code=exits.REFUSED)[1].split())

    def dry_run(self) -> dict[str, Any]:
        return run_json(self.capsys, *RESTORE, "--dry-run")


@pytest.fixture
def drill(tmp_path: Path, capsys: Out, monkeypatch: pytest.MonkeyPatch) -> Iterator[Drill]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("DYNAMO_CLUSTER_PARTITIONS", "8")
    monkeypatch.setattr(restore_duplicates, "TIMEOUT_S", 30)  # the nodes may be short of CPU
    drill = Drill(capsys)
    yield drill
    drill.kill(*drill.processes)


def test_restore_is_refused_while_the_node_runs_at_another_address(
    drill: Drill, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    drill.create(monkeypatch, "--no-auth")
    for options in ([], ["--dry-run"], ["--force"]):
        error = drill.refusal(*RESTORE, *options)
        assert f"n1 is running at {drill.address(0)}" in error
    assert not Path("drill/n1").exists()
    assert f"`dynamo docs {COPY_PROCEDURE}`" in error
    assert "its own secret" in run_text(capsys, "docs", COPY_PROCEDURE)[0]

    output = " ".join(run_text(capsys, *RESTORE, "--allow-duplicate")[0].split())
    assert f"WARNING: n1 is running at {drill.address(0)}" in output
    assert "Deletes made after the backup can be undone" in output
    assert Path("drill/n1").exists()

    # Only n2 knows the current address. A restore at the previous one is refused too.
    drill.move_original()
    assert f"n1 is running at {drill.address(4)}" in drill.refusal()
    drill.move("drill/n1", {2: 0})
    assert f"n1 is running at {drill.address(4)}" in drill.refusal()
    drill.move("drill/n1", {0: 2})

    drill.kill("production/n1")
    assert not drill.dry_run()["warnings"]

    Path("drill/cluster.secret").unlink()
    drill.start("production/n1")
    assert drill.dry_run()["own_ring"]


def test_restore_ignores_another_node_or_ring_at_the_previous_address(
    drill: Drill, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    drill.create(monkeypatch, "--no-auth")
    drill.kill("production/n1", "production/n2")
    drill.move("production/n2", {0: 1, 1: 0})
    drill.start("production/n2")
    assert not drill.dry_run()["warnings"]
    drill.kill("production/n2")

    client, peer = map(str, drill.first_ports)
    options = "--nodes", "2", "--client-port", client, "--peer-port", peer
    run_json(capsys, "config", "init", "other", "--no-auth", *options)
    drill.start("other/n1")
    assert not drill.dry_run()["warnings"]
    drill.kill("other/n1")

    monkeypatch.setattr(restore_duplicates, "TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", drill.first_ports[0])):  # never responds
        assert not drill.dry_run()["warnings"]


def test_restore_finds_the_running_node_in_a_ring_with_authentication(
    drill: Drill, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    drill.create(monkeypatch, "--secure")
    assert f"n1 is running at {drill.address(0)}" in drill.refusal()

    for phase in (["install"], ["use", "--yes"], ["retire"]):
        run_json(capsys, "secret", *phase, "production/cluster.secret")
    assert not drill.dry_run()["own_ring"], "the old secret gives no access to production"
    shutil.copy2("production/cluster.secret", "drill")
    with monkeypatch.context() as patch:
        patch.delenv("DYNAMO_KEY")
        assert f"a node of this ring is running at {drill.address(0)}" in drill.refusal()
        drill.move("drill/n1", {3: 0})  # the file says that n2 has that address now
        drill.dry_run()
        drill.move("drill/n1", {0: 3})

    drill.move_original()
    assert f"n1 is running at {drill.address(4)}" in drill.refusal()
    monkeypatch.delenv("DYNAMO_KEY")
    assert "set DYNAMO_KEY" in drill.dry_run()["notes"][0]
