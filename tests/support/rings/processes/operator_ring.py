"""A ring with authentication and data, on which tests make an operator's mistakes."""

from __future__ import annotations

import io
import os
import shlex
import subprocess
import sys
from contextlib import redirect_stderr, redirect_stdout
from typing import NamedTuple
from unittest.mock import patch

import pytest

import dynamo
from dynamo.admin.progress import wait_until
from dynamo.cli.main import main
from tests.support import ROOT
from tests.support.plugins.ports import port_ranges

DATA = {f"{kind}:{n}": n for kind in ("cart", "user") for n in range(10)}
MEMBERS = ("n1", "n2", "n3")
TUNING = {"PROBE_MS": 200, "PROBE_TIMEOUT_MS": 400, "SUSPICION_MS": 1_500, "GOSSIP_MS": 100}


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


class Outcome(NamedTuple):
    code: int
    out: str
    err: str

    @property
    def has_asked(self) -> bool:
        return "To continue, type" in self.err


def run(line: str, typed: str | None = None) -> Outcome:
    """Run a command as a script does, or at a terminal if an answer is `typed`."""
    stdin = io.StringIO() if typed is None else Terminal(f"{typed}\n")
    streams = [io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for _ in range(2)]
    with patch("sys.stdin", stdin), redirect_stdout(streams[0]), redirect_stderr(streams[1]):
        code = main(shlex.split(line.removeprefix("dynamo ")))
    return Outcome(code, *(stream.buffer.getvalue().decode() for stream in streams))


def succeed(*lines: str) -> Outcome:
    for line in lines:
        outcome = run(line)
        assert outcome.code == 0, (line, outcome)
    return outcome


def remove_from_url(name: str) -> None:
    """Remove a node from DYNAMO_URL, which lists the nodes in order and is set by a fixture."""
    seeds = os.environ["DYNAMO_URL"].removeprefix("dynamo://").split("?")[0].split(",")
    del seeds[MEMBERS.index(name)]
    os.environ["DYNAMO_URL"] = f"dynamo://{','.join(seeds)}"


class OperatorProcessRing:
    """Its files are in `ring`, below the working directory."""

    def __init__(self) -> None:
        self.client_port, self.peer_port = port_ranges(6)
        self.ports = f"--client-port {self.client_port} --peer-port {self.peer_port}"
        self.url = "dynamo://" + ",".join(f"127.0.0.1:{self.client_port + n}" for n in range(4))
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.shared_key = ""  # the file of the key that nodes start with, as in containers

    def create(self, shares_key: bool = False) -> OperatorProcessRing:
        if shares_key:
            self.shared_key = "ring/nodes.key"
            succeed("keys init ring")
        else:
            succeed(f"config init ring --nodes 3 --secure {self.ports}")
        self.start(*MEMBERS)
        if shares_key:
            with patch.dict(os.environ, self._container_settings("n1")):
                succeed("node bootstrap")
        succeed("health --wait 60s")
        with dynamo.connect(timeout=10) as kv:
            kv.put_many(DATA, w="all", raise_on_error=True)
        return self

    def start(self, *names: str) -> None:
        for name in names:
            options = [] if self.shared_key else ["-c", f"ring/{name}.toml"]
            command = [sys.executable, "-m", "dynamo", "node", "start", *options]
            env = os.environ | (self._container_settings(name) if self.shared_key else {})
            with open(f"{name}.log", "ab") as log:
                self.processes[name] = subprocess.Popen(command, stdout=log, stderr=log, env=env)

    def _container_settings(self, name: str) -> dict[str, str]:
        peers, at = [f"127.0.0.1:{self.peer_port + n}" for n in range(3)], MEMBERS.index(name)
        return {
            "DYNAMO_NODE_NAME": name,
            "DYNAMO_NODE_CLIENT": f"127.0.0.1:{self.client_port + at}",
            "DYNAMO_NODE_PEER": peers[at],
            "DYNAMO_NODE_KEY_FILE": self.shared_key,
            "DYNAMO_CLUSTER_SECRET_FILE": "ring/cluster.secret",
            "DYNAMO_CLUSTER_FOUNDERS": ",".join(MEMBERS),
            "DYNAMO_CLUSTER_SEEDS": ",".join(peers),
        }

    def start_spare(self) -> None:
        """Start n4, which has not joined."""
        succeed("config init --join ring/n1.toml", "keys admit ring/n4.key")
        self.start("n4")
        assert wait_until(lambda: "not joined" in run("status").out, 60, 0.1)

    def kill(self, *names: str) -> None:
        for name in names:
            self.processes[name].kill()
            self.processes.pop(name).wait()

    def fail(self, name: str) -> None:
        """Kill a node, and wait until the others consider it down."""
        self.kill(name)
        assert wait_until(lambda: "DOWN" in run("status").out, 60, 0.1)

    def restart(self, *names: str) -> None:
        self.kill(*names)
        self.start(*names)

    def serves(self, key: str = "ring/admin.key") -> bool:
        """Whether a new client can write, and read all data."""
        try:
            with dynamo.connect(timeout=2, key=key) as kv:
                kv.bucket("probes").put(os.urandom(8), 1)
                return kv.get_many(DATA).found == DATA
        except dynamo.DynamoError:
            return False

    def assert_serves(self, key: str = "ring/admin.key") -> None:
        assert wait_until(lambda: self.serves(key), 30, 0.1), run("health")


@pytest.fixture
def ring(tmp_path, monkeypatch):
    """A ring that the test creates."""
    nodes = OperatorProcessRing()
    monkeypatch.chdir(tmp_path)
    settings = {f"TUNING_{name}": value for name, value in TUNING.items()}
    settings |= {"URL": nodes.url, "KEY": "ring/admin.key", "CLUSTER_PARTITIONS": 8}
    for name, value in settings.items():
        monkeypatch.setenv(f"DYNAMO_{name}", str(value))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    yield nodes
    nodes.kill(*nodes.processes)
