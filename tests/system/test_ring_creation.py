"""Real nodes create a ring only once, and serve nothing while all their directories are empty."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.server.startup.bootstrap_request import REQUEST_FILE
from tests.support.plugins.ports import port_ranges
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.thorough]

DYNAMO = [sys.executable, "-m", "dynamo"]
NAMES = ("n1", "n2", "n3")
FAST = {"DYNAMO_CLUSTER_PARTITIONS": "4", "DYNAMO_TUNING_GOSSIP_MS": "100"}
AUTHENTICATION = pytest.mark.parametrize(
    "flags", [(), pytest.param(("--no-auth",), marks=pytest.mark.heavy)], ids=["keys", "no keys"]
)


class Nodes:
    """The files of `config init` in one directory, and their processes."""

    def __init__(self, stack: ExitStack, home: Path, *flags: str, count: int = 3) -> None:
        self.home, self._stack, self._running = home, stack, {}
        self.environ = os.environ | FAST
        self.client, self.peer = port_ranges(6)
        home.mkdir(exist_ok=True)
        ports = f"--client-port {self.client} --peer-port {self.peer}"
        assert self.run(f"config init . --nodes {count} {ports} {' '.join(flags)}").returncode == 0
        self.url = "dynamo://" + ",".join(f"127.0.0.1:{self.client + x}" for x in range(count))
        self.url += "" if "--no-auth" in flags else f"?key={home / 'admin.key'}"
        self.environ["DYNAMO_URL"] = self.url

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        words = [*DYNAMO, *command.split()]
        return subprocess.run(
            words, cwd=self.home, env=self.environ, capture_output=True, text=True, check=False
        )

    def spawn(self, command: str, **streams) -> subprocess.Popen[bytes]:
        words = [*DYNAMO, *command.split()]
        process = subprocess.Popen(words, cwd=self.home, env=self.environ, **streams)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def start(self, *names: str) -> None:
        for name in names:
            with (self.home / f"{name}.log").open("w") as log:
                command = f"node start -c {name}.toml"
                self._running[name] = self.spawn(command, stdout=subprocess.PIPE, stderr=log)
        for name in names:
            assert self._running[name].stdout.readline(), self.log(name)

    def kill(self, *names: str) -> None:
        for name in names or [*self._running]:
            process = self._running.pop(name)
            process.kill()
            process.wait()

    def log(self, name: str) -> str:
        return (self.home / f"{name}.log").read_text()

    def edit(self, name: str, old: str, new: str) -> None:
        file = self.home / f"{name}.toml"
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))

    def delete_permits(self) -> None:
        for file in self.home.glob("*.permit"):
            file.unlink()

    def connect(self) -> dynamo.Client:
        health = self.run("health --wait 60s")
        assert health.returncode == 0, health.stdout + health.stderr
        return self._stack.enter_context(dynamo.connect(self.url, timeout=30))

    def check_serves_nothing(self) -> None:
        with pytest.raises(dynamo.DynamoError), dynamo.connect(self.url, timeout=1) as kv:
            kv.get("key")


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@AUTHENTICATION
def test_unmounted_disks_serve_nothing_although_one_member_never_started(stack, tmp_path, flags):
    nodes = Nodes(stack, tmp_path, *flags)
    nodes.start("n1", "n2")
    with dynamo.connect(nodes.url, timeout=30) as kv:
        kv["key"] = 1
    until(lambda: not [*tmp_path.glob("*.permit")])
    nodes.kill()
    for name in ("n1", "n2"):
        (tmp_path / name).rename(tmp_path / f"{name}.volume")

    nodes.start(*NAMES)
    nodes.check_serves_nothing()
    health = nodes.run("health")
    assert health.returncode != 0
    for report in (nodes.log("n1"), " ".join((health.stdout + health.stderr).split())):
        for part in (str(tmp_path / "n1"), "not mounted", "dynamo restore", "node bootstrap -c"):
            assert part in report

    nodes.kill("n1", "n2")
    for name in ("n1", "n2"):
        shutil.rmtree(tmp_path / name)
        (tmp_path / f"{name}.volume").rename(tmp_path / name)
    nodes.start("n1", "n2")
    assert nodes.connect()["key"] == 1


@AUTHENTICATION
def test_one_bootstrap_creates_the_ring_of_files_without_permits(stack, tmp_path, flags):
    nodes = Nodes(stack, tmp_path, *flags)
    nodes.delete_permits()
    nodes.start(*NAMES)
    created = nodes.run("node bootstrap -c n2.toml --json")
    assert json.loads(created.stdout) == {"node": "n2", "created": True}
    kv = nodes.connect()
    kv["key"] = 1

    nodes.kill("n1")
    shutil.rmtree(tmp_path / "n1")
    early = nodes.spawn("node bootstrap -c n1.toml")
    nodes.start("n1")
    assert early.wait() == nodes.run("node bootstrap -c n2.toml").returncode == exits.REFUSED
    assert nodes.connect()["key"] == 1
    assert not [*tmp_path.glob("n?/bootstrap*")]


@pytest.mark.heavy
@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_an_interrupted_bootstrap_leaves_no_request_in_effect(stack, tmp_path, stop):
    nodes = Nodes(stack, tmp_path, count=2)
    nodes.delete_permits()
    nodes.start("n1")
    nodes._running["n1"].send_signal(signal.SIGSTOP)
    command = nodes.spawn("node bootstrap -c n1.toml")
    until((tmp_path / "n1" / REQUEST_FILE).exists)
    command.send_signal(stop)
    command.wait()
    nodes.kill()
    nodes.start("n1", "n2")
    nodes.check_serves_nothing()
    assert nodes.run("node bootstrap -c n1.toml").returncode == 0
    nodes.connect()["key"] = 1


@pytest.mark.heavy
def test_bootstrap_refuses_a_stopped_or_joining_node(stack, tmp_path):
    nodes = Nodes(stack, tmp_path, count=2)
    assert nodes.run("config init --join n1.toml").returncode == 0
    for name, code in (("n1", "node_down"), ("n3", "invalid_request")):
        refused = nodes.run(f"node bootstrap -c {name}.toml --timeout 0.1s --json")
        assert f'"{code}"' in refused.stdout + refused.stderr
        assert not (tmp_path / name).exists()


@pytest.mark.heavy
def test_new_nodes_with_a_longer_member_list_do_not_become_members(stack, tmp_path):
    nodes = Nodes(stack, tmp_path / "ring", "--no-auth")
    nodes.start(*NAMES)
    nodes.connect()["key"] = 1
    entry = 'name = "n{0}"\nclient = "127.0.0.1:{1}"\npeer = "127.0.0.1:{2}"\n'.format
    entries = [entry(x + 1, nodes.client + x, nodes.peer + x) for x in range(6)]
    listed = "".join(f"[[members]]\n{x}" for x in entries)
    for number in (4, 5, 6):
        (nodes.home / f"n{number}.toml").write_text(f"[node]\n{entries[number - 1]}{listed}")
    nodes.start("n4", "n5", "n6")
    until(lambda: all("does not belong to the ring" in nodes.log(f"n{x}") for x in (4, 5, 6)))
    with dynamo.connect(f"dynamo://127.0.0.1:{nodes.client + 3}", timeout=30) as kv:
        assert kv["key"] == 1
        assert sorted(kv.put("other", 1, w="all").acked_by) == [*NAMES]


@pytest.mark.heavy
@pytest.mark.parametrize("durability", ["fsync", "memory"])
def test_separately_created_rings_with_one_secret_do_not_merge(stack, tmp_path, durability):
    flags = "--no-auth", "--durability", durability
    production = Nodes(stack, tmp_path / "production", *flags)
    production.start(*NAMES)
    production.connect()["price"] = 100
    staging = Nodes(stack, tmp_path / "staging", *flags)
    shutil.copy(production.home / "cluster.secret", staging.home)
    for name in NAMES:
        for number in (1, 2, 3):
            staging.edit(name, f'name = "n{number}"', f'name = "s{number}"')
    staging.edit("n1", f":{staging.peer + 2}", f":{production.peer + 2}")
    staging.start("n2", "n3")
    with dynamo.connect(staging.url, timeout=30) as kv:
        kv["price"] = 1
    staging.start("n1")
    until(lambda: "s1" in production.run("doctor").stdout)
    with dynamo.connect(production.url, timeout=30) as kv:
        assert kv.read("price", r="all").siblings == [100]
    assert "s1" not in production.run("ring").stdout


@pytest.mark.heavy
def test_a_member_that_switches_to_memory_rejoins_its_ring(stack, tmp_path):
    nodes = Nodes(stack, tmp_path)
    nodes.start(*NAMES)
    nodes.connect().put("key", 1, w="all")
    nodes.kill("n3")
    nodes.edit("n3", 'durability = "fsync"', 'durability = "memory"')
    nodes.start("n3")
    assert nodes.connect().get("key", r="all") == 1
