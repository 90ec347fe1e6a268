"""Nodes, `node stop` and embedded rings, in processes from which Linux interfaces are hidden."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.embedded.pidfile import PidFile, until
from dynamo.embedded.processes import free_ports
from dynamo.server.startup import permit
from tests.support import ROOT
from tests.support.builds import releases
from tests.support.plugins.engines import ENGINES

pytestmark = pytest.mark.thorough

HIDDEN = {
    "PYTHONPATH": os.pathsep.join([str(ROOT / "tests/support/fakes/without_linux"), str(ROOT)])
}
SYSTEMS = {"Linux": {}, "hidden": HIDDEN, "hidden, no ps": HIDDEN | {"PATH": ""}}

EMBEDDED = """
import os, sys, dynamo
assert not os.path.exists("/proc/self")
with dynamo.local(nodes=3, path=sys.argv[1], engine=sys.argv[2]) as ring:
    kv = ring.client(timeout=30)
    kv["a"] = 1
    ring.kill("n2")
    kv["a"] = 2
    ring.start("n2")
    with dynamo.local(path=sys.argv[1]) as other:
        ring.pause("n3")
        assert other._process("n3").paused
        other.resume("n3")
    ring.wait_converged()
    kv.close()
with dynamo.local(path=sys.argv[1]) as ring, ring.client(timeout=30) as kv:
    print(kv.get("a", r="all"))
"""
SHARING = """
import sys, dynamo
ring = dynamo.local(nodes=1, path=sys.argv[1]).open()
print(flush=True)
sys.stdin.read()
"""
LOCKER = """
import fcntl, sys
file = open(sys.argv[1], "w")
fcntl.lockf(file, fcntl.LOCK_EX)
print(flush=True)
sys.stdin.read()
"""


class Node:
    """The configuration of a one-node ring."""

    def __init__(self, directory: Path, durability: str) -> None:
        self.client, peer, self.metrics = free_ports(3)
        self.file = directory / "n1.toml"
        member = f'name = "n1"\nclient = "127.0.0.1:{self.client}"\npeer = "127.0.0.1:{peer}"\n'
        self.file.write_text(f'[node]\n{member}durability = "{durability}"\n[[members]]\n{member}')
        permit.issue([self.file])

    def command(self, verb: str, *flags: str) -> list[str]:
        return [sys.executable, "-m", "dynamo", "node", verb, "-c", str(self.file), *flags]

    def start(self, env: dict[str, str]):
        return running(self.command("start"), env)

    def stop(self, env: dict[str, str], *flags: str) -> tuple[int, int | None]:
        """Run `node stop`, and return its exit code and the pid that it reports."""
        command = self.command("stop", "--json", *flags)
        done = subprocess.run(command, env=os.environ | env, capture_output=True, timeout=60)
        return done.returncode, None if done.returncode else json.loads(done.stdout)["pid"]


@contextmanager
def running(command: list[str], env: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """Start a process, and wait for its first line."""
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env=os.environ | env, stdin=pipe, stdout=pipe) as process:
        try:
            assert process.stdout.readline()
            yield process
        finally:
            process.kill()


@pytest.mark.net
class TestProcesses:
    @pytest.mark.parametrize("store", [*ENGINES, "memory"])
    def test_a_node_serves_data_and_metrics_and_stops(self, store, tmp_path):
        node = Node(tmp_path, "memory" if store == "memory" else "fsync")
        settings = {"DYNAMO_NODE_METRICS": f"127.0.0.1:{node.metrics}"}
        if store != "memory":
            settings["DYNAMO_NODE_ENGINE"] = store
        with node.start(HIDDEN | settings) as process:
            with dynamo.connect(f"dynamo://127.0.0.1:{node.client}", timeout=30) as kv:
                kv["a"] = 1
                assert kv["a"] == 1
            with closing(HTTPConnection("127.0.0.1", node.metrics, timeout=30)) as http:
                http.request("GET", "/metrics")
                text = http.getresponse().read().decode()
            assert "process_cpu_seconds" in text
            assert "process_open_fds" not in text, "/proc is hidden"
            assert node.stop(HIDDEN) == (exits.OK, process.pid)
            assert process.poll() == 0
        assert node.stop(HIDDEN) == (exits.OK, None)

    @pytest.mark.parametrize("system", ["Linux", "hidden, no ps"])
    @pytest.mark.parametrize("durability", ["fsync", "memory"])
    def test_stop_ends_a_paused_node_and_ignores_a_killed_one(self, durability, system, tmp_path):
        node, env = Node(tmp_path, durability), SYSTEMS[system]
        with node.start(env):
            pass
        assert node.stop(env) == (exits.OK, None)
        with node.start(env) as process:
            process.send_signal(signal.SIGSTOP)
            assert node.stop(env, "--force") == (exits.OK, process.pid)
            assert process.wait(30) == 0

    @pytest.mark.parametrize("system", ["Linux", "hidden"])
    def test_stop_does_not_signal_the_process_in_a_stale_pid_file(self, system, tmp_path):
        node, data = Node(tmp_path, "fsync"), tmp_path / "n1"
        data.mkdir()
        with (
            running([sys.executable, "-c", LOCKER, str(data / "LOCK")], {}) as holder,
            running(["sh", "-c", "echo; read line"], {}) as unrelated,
        ):
            (data / "pid").write_text(f"{unrelated.pid}\n")
            expected = (exits.OK, holder.pid) if system == "Linux" else (exits.REFUSED, None)
            assert node.stop(SYSTEMS[system], "--force") == expected
            assert unrelated.poll() is None

    def test_an_embedded_node_stops_when_its_last_user_is_killed(self, tmp_path):
        command = [sys.executable, "-c", SHARING, str(tmp_path)]
        with running(command, HIDDEN) as first, running(command, HIDDEN) as last:
            assert (tmp_path / "ring.run" / "users").is_fifo()
            node = PidFile(tmp_path / "n1" / "node.pid")
            pid = int((tmp_path / "n1" / "node.pid").read_text().split()[0])
            first.kill()
            first.wait()
            assert not until(lambda: not node.runs, 0.5)
            last.kill()
            if not until(lambda: not node.runs, 30):
                os.kill(pid, signal.SIGKILL)
                pytest.fail("the node outlived its users")

    @pytest.mark.heavy
    @pytest.mark.rocksdb
    @pytest.mark.parametrize("release", releases.RELEASES)
    def test_stop_ends_a_node_of_an_earlier_release(self, release, tmp_path):
        old = releases.environment(releases.code_of(releases.RELEASES[release]))
        for durability, env in [("fsync", {}), ("fsync", HIDDEN), ("memory", {})]:
            node = Node(tmp_path, durability)
            with node.start(old) as process:
                assert node.stop(env, "--force") == (exits.OK, process.pid)
                assert process.poll() == 0

    @pytest.mark.heavy
    @pytest.mark.parametrize("engine", ENGINES)
    def test_an_embedded_ring_survives_faults_and_uses_full_syncs(self, engine, tmp_path):
        env = os.environ | HIDDEN | {"SYNC_LOG": str(tmp_path / "syncs")}
        command = [sys.executable, "-c", EMBEDDED, str(tmp_path / "ring"), engine]
        assert subprocess.check_output(command, env=env, timeout=100) == b"2\n"
        assert set((tmp_path / "syncs").read_text().split()) == {"full"}
