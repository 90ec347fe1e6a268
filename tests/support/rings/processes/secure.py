"""A ring with authentication on loopback, whose nodes each have their own copy of every file."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from dynamo.cli.main import main
from tests.support import ROOT
from tests.support.commands import Out, run_json
from tests.support.plugins.ports import port_ranges


class SecureProcessRing:
    """The operator's files are in `ring`, and those of n1 in `n1`, below the working directory."""

    def __init__(self) -> None:
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, *names: str, env: dict[str, str] | None = None) -> None:
        for name in names:
            if not Path(name).exists():
                Path(name).mkdir()
                for file in (f"{name}.toml", f"{name}.key", "cluster.secret"):
                    shutil.copy2(Path("ring", file), name)
                for permit in Path("ring").glob(f"{name}.permit"):
                    shutil.move(permit, name)
            command = [sys.executable, "-m", "dynamo", "node", "start", "-c", f"{name}.toml"]
            with open(f"{name}/log", "ab") as log:
                self.processes[name] = subprocess.Popen(
                    command, cwd=name, stdout=log, stderr=log, env=env
                )

    def kill(self, *names: str) -> None:
        for name in names:
            self.processes[name].kill()
            self.processes.pop(name).wait()

    def await_health(self) -> None:
        assert main(["health", "--wait", "60s"]) == 0


@pytest.fixture
def ring(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Out
) -> Iterator[SecureProcessRing]:
    """Three configured nodes, which the test starts."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("DYNAMO_CLUSTER_PARTITIONS", "16")
    client, peer = map(str, port_ranges(4))
    options = "--nodes", "3", "--secure", "--client-port", client, "--peer-port", peer
    monkeypatch.setenv("DYNAMO_URL", run_json(capsys, "config", "init", "ring", *options)["url"])
    monkeypatch.setenv("DYNAMO_KEY", "ring/admin.key")
    nodes = SecureProcessRing()
    yield nodes
    nodes.kill(*nodes.processes)


@contextmanager
def strict_load(command: list[str] | None = None, **options: object) -> Iterator[None]:
    """Run `checked_load` during the block, and fail if a request fails or a write is lost."""
    command = command or [sys.executable, "-m", "tests.support.applications.checked_load", "strict"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **options) as load:
        try:
            assert load.stdout.readline() == "put\n"
            yield
        finally:
            load.terminate()
            output = load.communicate()[0]
    assert load.returncode == 0
    assert "verified" in output
