"""Machines simulated by network namespaces. Nothing outside these namespaces is changed."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import ROOT

NET = "10.213.7"


class Machines:
    """Namespaces connected by a switch. Operator commands run in the switch's namespace."""

    def __init__(self, directory: Path, count: int) -> None:
        self.directory = directory
        self.tag = f"dy{os.getpid()}"
        self.variables: dict[str, str] = {}  # for all nodes and commands
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}
        self.names = [f"{self.tag}-{at}" for at in range(count + 1)]  # the first is the switch
        switch = self.names[0]
        for name in self.names:
            ip("netns", "add", name)
            ip("-n", name, "link", "set", "lo", "up")
        ip("-n", switch, "link", "add", "br0", "type", "bridge")
        ip("-n", switch, "addr", "add", f"{NET}.100/24", "dev", "br0")
        ip("-n", switch, "link", "set", "br0", "up")
        for at, name in enumerate(self.names[1:], 1):
            ip("-n", switch, "link", "add", f"port{at}", "type", "veth", "peer", "name", "eth0",
               "netns", name)  # fmt: skip
            ip("-n", switch, "link", "set", f"port{at}", "master", "br0", "up")
            ip("-n", name, "addr", "add", f"{NET}.{at}/24", "dev", "eth0")
            ip("-n", name, "link", "set", "eth0", "up")

    def close(self) -> None:
        for node in self.nodes.values():
            node.kill()
            node.wait()
        for name in self.names:
            subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)

    def start(self, number: int, code: Path = ROOT, files: str = "ring", machine: int = 0) -> None:
        """Start a node from a copy of its three files, and move its permit there if it has one."""
        name = f"n{number}"
        directory = self.directory / "hosts" / f"{files}{number}"
        directory.mkdir(parents=True, exist_ok=True)
        for file in (f"{name}.toml", f"{name}.key", "cluster.secret"):
            shutil.copy2(self.directory / files / file, directory)
        if (permit := self.directory / files / f"{name}.permit").exists():
            shutil.move(permit, directory)
        with open(directory / "node.log", "ab") as log:
            self.nodes[name] = subprocess.Popen(
                [*self._dynamo(machine or number), "node", "start", "-c", f"{name}.toml"],
                cwd=directory,
                stdout=log,
                stderr=log,
                env=environment() | self.variables | {"PYTHONPATH": str(code)},
            )

    def kill(self, name: str) -> None:
        node = self.nodes.pop(name)
        node.kill()
        node.wait()

    def renumber(self, number: int, back: bool = False) -> None:
        """Add 10 to the last byte of a machine's address, or undo that."""
        ends = (number + 10, number) if back else (number, number + 10)
        for verb, end in zip(("del", "add"), ends, strict=True):
            ip("-n", self.names[number], "addr", verb, f"{NET}.{end}/24", "dev", "eth0")

    def run(
        self, *argv: str, key: str = "ring/admin.key", code: int = 0, at: tuple[int, ...] = (1, 3)
    ) -> str:
        """Run an operator's command on the same network and return its output."""
        done = subprocess.run(
            self.as_operator("-m", "dynamo", *argv),
            cwd=self.directory,
            env=client_environment(key, at) | self.variables,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert done.returncode == code, f"{argv}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def as_operator(self, *argv: str) -> list[str]:
        """Return a Python command line for which the directories of the nodes are empty."""
        hide = 'mkdir -p hosts && mount -t tmpfs none hosts && exec "$@"'
        return ["ip", "netns", "exec", self.names[0], "sh", "-c", hide, "-", sys.executable, *argv]

    def _dynamo(self, number: int) -> list[str]:
        return ["ip", "netns", "exec", self.names[number], sys.executable, "-m", "dynamo"]

    def owners(self) -> set[str]:
        nodes = json.loads(self.run("status", "--json"))["nodes"]
        return {node["name"] for node in nodes if node["replica"]}


def environment() -> dict[str, str]:
    kept = {name: text for name, text in os.environ.items() if not name.startswith("DYNAMO_")}
    return kept | {"PYTHONPATH": str(ROOT)}


def client_environment(key: str, at: tuple[int, ...]) -> dict[str, str]:
    seeds = ",".join(f"{NET}.{number}:7001" for number in at)
    return environment() | {"DYNAMO_URL": f"dynamo://{seeds}?timeout=5s", "DYNAMO_KEY": key}


def ip(*argv: str) -> None:
    subprocess.run(["ip", *argv], check=True, capture_output=True)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    if os.geteuid() != 0 or shutil.which("ip") is None:
        pytest.skip("network namespaces need root and iproute2")
    try:
        ip("netns", "add", f"dy{os.getpid()}-probe")
        ip("netns", "del", f"dy{os.getpid()}-probe")
    except subprocess.CalledProcessError as error:
        pytest.skip(f"network namespaces are unavailable: {error.stderr.decode().strip()}")
    network = Machines(tmp_path, 8)
    yield network
    network.close()
