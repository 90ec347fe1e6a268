"""The first site of a ring loses all its disks, and restarts while the other is unreachable."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

import dynamo
import dynamo.admin
from dynamo.server.config import load
from tests.support.plugins.ports import port_ranges
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

DYNAMO = [sys.executable, "-m", "dynamo"]
EU, US = ("n1", "n2"), ("n3",)


class Deployment:
    """The files and processes of two sites. Only the first is a member at first."""

    def __init__(self, folder: Path, *flags: str) -> None:
        self.folder = folder
        self._nodes: dict[str, subprocess.Popen[bytes]] = {}
        client, peer = port_ranges(3)[:2]
        self.url = f"dynamo://127.0.0.1:{client},127.0.0.1:{client + 1}"
        self.url += "" if flags else f"?key={folder / 'admin.key'}"
        ports = f"--client-port {client} --peer-port {peer}"
        self.run(f"config init . --nodes 2 --site eu {ports} {' '.join(flags)}")
        for name in EU:
            self.edit(name, r"\[cluster\]", "[cluster]\npartitions = 4")
        self.run("config init --join n1.toml --site us")

    def run(self, command: str) -> None:
        subprocess.run([*DYNAMO, *command.split()], cwd=self.folder, check=True)

    def edit(self, name: str, pattern: str, replacement: str) -> None:
        file = self.folder / f"{name}.toml"
        file.write_text(re.sub(pattern, replacement, file.read_text(), count=1, flags=re.DOTALL))

    def start(self, *names: str) -> None:
        for name in names:
            command = [*DYNAMO, "node", "start", "-c", f"{name}.toml"]
            with (self.folder / f"{name}.log").open("w") as log:
                self._nodes[name] = subprocess.Popen(
                    command, cwd=self.folder, stdout=subprocess.PIPE, stderr=log
                )
        for name in names:
            assert self._nodes[name].stdout.readline(), self.log(name)

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def kill(self, *names: str) -> None:
        for name in names or [*self._nodes]:
            with self._nodes.pop(name) as node:
                node.kill()

    def add_site(self) -> None:
        """Start the ring, add the second site, and write a key to both."""
        self.start(*EU)
        with dynamo.admin.connect(self.url) as admin:
            assert admin.health(wait=60).ok
            if "key=" in self.url:
                self.run(f"keys admit n3.key --url {self.url}")
            self.start(*US)

            def has_joined() -> bool:
                with suppress(dynamo.admin.Refused):  # until the ring has discovered the node
                    admin.join("n3", site="us")
                    return True
                return False

            until(has_joined, 60)
            admin.replicas(1, site="us")
            admin.commit(admin.plan(), wait=120)
        with dynamo.connect(self.url, timeout=30) as kv:
            kv.put("key", 1, sites=2)

    def rebuild_first_site(self) -> None:
        self.kill()
        for name in EU:
            shutil.rmtree(self.folder / name)
        self.start(*EU)

    def check_waits_then_recovers(self) -> None:
        errors = dynamo.OperationError, ConnectionError
        with pytest.raises(errors), dynamo.connect(self.url, timeout=3) as kv:
            kv.get("key")
        self.start(*US)
        with dynamo.admin.connect(self.url) as admin:
            assert admin.health(wait=60).ok
        with dynamo.connect(self.url, timeout=30) as kv:
            assert kv["key"] == 1


@pytest.fixture
def ring(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Deployment]:
    deployment = Deployment(tmp_path, *getattr(request, "param", ()))
    yield deployment
    deployment.kill()


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.parametrize("ring", [("--no-auth",), ()], indirect=True, ids=["open", "secure"])
def test_rebuilt_first_site_waits_for_the_other_site(ring: Deployment):
    ring.add_site()
    ring.rebuild_first_site()
    assert str(ring.folder / "n1") in ring.log("n1")
    ring.check_waits_then_recovers()


def test_joining_node_can_start_before_the_ring(ring: Deployment):
    assert load(ring.folder / "n3.toml", {}).cluster == load(ring.folder / "n1.toml", {}).cluster
