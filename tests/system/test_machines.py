"""A ring with authentication on four machines, simulated by network namespaces.

These tests need root and change nothing outside their own namespaces. Run them with `pytest -m
slow`.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dynamo.embedded.pidfile import until
from dynamo.net.key_files import read_client_key
from dynamo.server.keyring import new_pair, write_key
from tests.support import ROOT

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(300)]

NET = "10.213.7"


class Machines:
    """Namespaces connected by a switch. Operator commands run in the switch's namespace."""

    def __init__(self, directory: Path, count: int) -> None:
        self.directory = directory
        self.tag = f"dy{os.getpid()}"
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

    def start(self, number: int) -> None:
        """Start a node from a copy of its three files, as `config init` instructs."""
        name = f"n{number}"
        directory = self.directory / f"machine{number}"
        directory.mkdir(exist_ok=True)
        for file in (f"{name}.toml", f"{name}.key", "cluster.secret"):
            shutil.copy2(self.directory / "ring" / file, directory)
        with open(directory / "node.log", "ab") as log:
            self.nodes[name] = subprocess.Popen(
                [*self._dynamo(number), "node", "start", "-c", f"{name}.toml"],
                cwd=directory,
                stdout=log,
                stderr=log,
                env=environment(),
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
        seeds = ",".join(f"{NET}.{number}:7001" for number in at)
        more = {"DYNAMO_URL": f"dynamo://{seeds}?timeout=5s", "DYNAMO_KEY": key}
        done = subprocess.run(
            [*self._dynamo(0), *argv],
            cwd=self.directory,
            env=environment() | more,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert done.returncode == code, f"{argv}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def _dynamo(self, number: int) -> list[str]:
        return ["ip", "netns", "exec", self.names[number], sys.executable, "-m", "dynamo"]

    def owners(self) -> set[str]:
        nodes = json.loads(self.run("status", "--json"))["nodes"]
        return {node["name"] for node in nodes if node["primary"]}


def environment() -> dict[str, str]:
    kept = {name: text for name, text in os.environ.items() if not name.startswith("DYNAMO_")}
    return kept | {"PYTHONPATH": str(ROOT)}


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
    network = Machines(tmp_path, 4)
    yield network
    network.close()


def test_authentication_join_and_removal_on_four_machines(
    machines: Machines, tmp_path: Path
) -> None:
    hosts = f"{NET}.1,{NET}.2,{NET}.3"
    said = machines.run("config", "init", "ring", "--hosts", hosts, key="")
    assert f"scp -p ring/n2.toml ring/n2.key ring/cluster.secret {NET}.2:" in said
    for number in (1, 2, 3):
        machines.start(number)
    machines.run("health", "--wait", "30s")
    machines.run("put", "greeting", "hello")
    assert machines.run("get", "greeting").strip() == "hello"

    # Unauthorized clients: one without an access key, and one with an unknown key.
    assert "If the ring requires authentication" in machines.run("get", "greeting", key="", code=3)
    server = read_client_key(tmp_path / "ring" / "admin.key").server
    write_key(tmp_path / "stranger.key", "admin", new_pair(), server)
    refused = machines.run("get", "greeting", key="stranger.key", code=1)
    assert "the ring does not know its access key" in refused
    machines.run("keys", "new", "reader", "--allow", "read")
    assert machines.run("get", "greeting", key="reader.key").strip() == "hello"
    assert "needs the role 'write'" in machines.run(
        "put", "greeting", "x", key="reader.key", code=1
    )

    # A fourth machine joins.
    machines.run("config", "init", "--join", "ring/n1.toml", "--hosts", f"{NET}.4")
    machines.run("keys", "admit", "ring/n4.key")
    machines.start(4)
    machines.run("cluster", "join", "n4")
    machines.run("cluster", "plan")
    machines.run("cluster", "commit", "--yes")
    machines.run("tasks", "--wait")
    assert machines.owners() == {"n1", "n2", "n3", "n4"}

    # One node fails, is removed, and restarts with its old data.
    machines.kill("n2")
    machines.run("cluster", "remove", "n2", "--yes")
    machines.run("cluster", "plan")
    machines.run("cluster", "commit", "--yes")
    machines.run("tasks", "--wait")
    machines.run("health", "--wait", "30s")
    machines.start(2)
    machines.run("health", "--wait", "30s")
    assert machines.run("get", "greeting").strip() == "hello"
    assert machines.owners() == {"n1", "n3", "n4"}
    machines.run("keys", "revoke", "n2")
    assert "revoked" in machines.run("keys", "list")


def test_ring_survives_new_addresses_for_all_machines(machines: Machines, tmp_path: Path) -> None:
    """The addresses change one at a time, and then all change back at once."""
    machines.run("config", "init", "ring", "--hosts", f"{NET}.1,{NET}.2,{NET}.3")
    for number in (1, 2, 3):
        machines.start(number)
    machines.run("health", "--wait", "30s")
    machines.run("put", "greeting", "hello")
    files = [tmp_path / "ring" / f"n{number}.toml" for number in (1, 2, 3)]
    old = [file.read_text() for file in files]
    for file in files:
        file.write_text(re.sub(rf'"{re.escape(NET)}\.([123]):', rf'"{NET}.1\1:', file.read_text()))
    for number in (1, 2, 3):
        machines.kill(f"n{number}")
        machines.renumber(number)
        machines.start(number)
        machines.run("health", "--wait", "60s", at=(11, 3 if number == 1 else 12))
        assert machines.run("get", "greeting", at=(11,)).strip() == "hello"
    assert f"{NET}.13:7001" in machines.run("status", at=(11,))

    for number, (file, text) in enumerate(zip(files, old, strict=True), 1):
        machines.kill(f"n{number}")
        file.write_text(text)
        machines.renumber(number, back=True)
    for number in (1, 2, 3):
        machines.start(number)
    machines.run("health", "--wait", "60s")
    assert machines.run("get", "greeting").strip() == "hello"


LARGE = """
import dynamo
with dynamo.connect(timeout=20) as kv:
    {}
"""


def test_connection_of_a_vanished_client_is_closed(machines: Machines) -> None:
    machines.run("config", "init", "ring", "--hosts", f"{NET}.1", key="")
    (machines.directory / "ring" / "dynamo.toml").rename(machines.directory / "ring" / "n1.toml")
    machines.start(1)
    machines.run("health", "--wait", "30s", at=(1,))
    url = {"DYNAMO_URL": f"dynamo://{NET}.1:7001", "DYNAMO_KEY": "ring/admin.key"}

    def client(number: int, code: str) -> subprocess.Popen[bytes]:
        argv = ["ip", "netns", "exec", machines.names[number], sys.executable, "-c"]
        return subprocess.Popen(
            [*argv, LARGE.format(code)], cwd=machines.directory, env=environment() | url
        )

    def connections() -> int:
        argv = ["ip", "netns", "exec", machines.names[1], "ss", "-tnH", "state", "established"]
        done = subprocess.run([*argv, "dst", f"{NET}.4"], check=True, capture_output=True)
        return len(done.stdout.splitlines())

    assert client(0, "for i in range(16): kv[str(i)] = b'x' * 900_000").wait() == 0
    reader = client(4, "while True: kv.get_many(map(str, range(16)))")
    try:
        assert until(lambda: connections() > 0, 60)
        time.sleep(3)  # let responses be in flight when the link goes down
        assert connections() > 0
        ip("-n", machines.names[0], "link", "set", "port4", "down")
        assert until(lambda: connections() == 0, 30)
    finally:
        reader.kill()
        reader.wait()
