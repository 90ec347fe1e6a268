"""Real nodes on disks that another program, or release 0.6.0, has filled."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import dynamo
import dynamo.admin
from dynamo.cli.main import main
from dynamo.embedded.processes import free_ports
from dynamo.server.startup import permit
from tests.support import ROOT
from tests.support.builds.releases import RELEASES, code_of, environment
from tests.support.hosts.small_disks import fill, small_disk
from tests.support.plugins.engines import ENGINES
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.thorough, pytest.mark.timeout(400)]

# Writes values that all expire at the same time, and checks that their space stays in use.
FILL = """
import os, sys, time, dynamo

def put(ttl):
    try:
        return bool(kv.put(os.urandom(8).hex(), os.urandom(100_000), ttl=ttl, timeout=1))
    except dynamo.DynamoError:
        return False

with dynamo.connect(sys.argv[1], timeout=10, wait=60) as kv:
    kv.wait_converged(60)
    kv.put("lasting", 1, pw="all")
    expired_s = time.monotonic() + 20
    while (left_s := expired_s - time.monotonic()) > 0.1:
        if not put(left_s):
            time.sleep(0.05)
    time.sleep(10)  # three times as long as a purge takes
    assert not put(1)
"""
NODE = 'name="{}"\nclient="127.0.0.1:{}"\npeer="127.0.0.1:{}"\n'
SETTINGS = (
    "[cluster]\npartitions=4\nn={0}\n[tuning]\ntimeout_ms_max=1000\nbackground_timeout_ms=1000\n"
)


class Nodes:
    """A ring whose nodes each have a small disk. Nothing restarts a node that exits."""

    def __init__(self, stack: ExitStack, home: Path, count: int, engine: str) -> None:
        self._stack, self._home = stack, home
        self.names = [f"n{number + 1}" for number in range(count)]
        self.disks = {x: stack.enter_context(small_disk(home / x, 64)) for x in self.names}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        ports = free_ports(2 * count)
        self.url = "dynamo://" + ",".join(f"127.0.0.1:{port}" for port in ports[:count])
        nodes = list(map(NODE.format, self.names, ports, ports[count:], strict=False))
        shared = SETTINGS.format(count) + "".join(f"[[members]]\n{node}" for node in nodes)
        for name, node in zip(self.names, nodes, strict=True):
            (home / f"{name}.toml").write_text(f'[node]\nengine="{engine}"\n{node}{shared}')
        permit.issue(home / f"{name}.toml" for name in self.names)

    def start(self, name: str, code: Path = ROOT) -> None:
        command = [sys.executable, "-m", "dynamo", "node", "start", "-c", f"{name}.toml"]
        process = subprocess.Popen(
            command, cwd=self._home, env=environment(code), stdout=subprocess.PIPE
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        self.processes[name] = process
        assert process.stdout.readline(), f"{name} did not start"

    def stop(self, name: str) -> int:
        self.processes[name].terminate()
        return self.processes[name].wait()

    def run(self, *words: str) -> int:
        return main([*words, "--url", self.url])


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def succeeds(call, *arguments) -> bool:
    with suppress(dynamo.DiskFull):
        call(*arguments)
        return True
    return False


def put(kv: dynamo.Client, ttl: float) -> bool:
    """Store a large value under a new key, and return whether that succeeded."""
    with suppress(dynamo.DynamoError):
        return bool(kv.put(os.urandom(8).hex(), os.urandom(100_000), ttl=ttl, timeout=1))
    return False


@pytest.mark.parametrize("engine", ENGINES)
def test_node_serves_reads_restarts_and_resumes_when_another_program_fills_its_disk(
    engine, stack, tmp_path, capsys
):
    ring = Nodes(stack, tmp_path, 1, engine)
    ring.start("n1")
    kv = stack.enter_context(dynamo.connect(ring.url, timeout=10, wait=30))
    lasting = {f"lasting {number}": os.urandom(30_000) for number in range(100)}
    assert not kv.put_many(lasting).failed
    until((ring.disks["n1"] / "ballast").exists)
    assert not kv.put_many({f"expiring {number}": 1 for number in range(50)}, ttl=0.1).failed

    def check_read_only() -> None:
        assert kv.get_many(list(lasting)).found == lasting
        # A store can free some space when it opens, so the other program keeps filling the disk.
        until(lambda: fill(ring.disks["n1"]) and not succeeds(kv.delete, "missing"))
        assert ring.processes["n1"].poll() is None

    other = fill(ring.disks["n1"])
    check_read_only()
    until(lambda: ring.run("health") and "files outside its store" in capsys.readouterr().out)
    ring.processes["n1"].kill()
    ring.processes["n1"].wait()
    fill(ring.disks["n1"])
    ring.start("n1")
    check_read_only()
    assert ring.stop("n1") == 0
    fill(ring.disks["n1"])
    ring.start("n1")
    check_read_only()

    other.unlink()
    until(lambda: succeeds(kv.put, "new", 1))
    assert ring.run("health", "--wait", "30s") == 0
    assert kv.get_many(list(lasting)).found == lasting


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_ring_that_0_6_0_has_filled_with_expired_values_recovers_after_a_full_stop(
    engine, stack, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    ring, old = Nodes(stack, tmp_path, 3, engine), code_of(RELEASES["0.6.0"])
    (ring.disks["n3"] / "other.log").write_bytes(bytes(8 << 20))  # n3 fills first, and needs hints
    for name in ring.names:
        ring.start(name, old)
    subprocess.run([sys.executable, "-c", FILL, ring.url], env=environment(old), check=True)

    for name in ring.names:
        ring.stop(name)
    for name in ring.names:
        ring.start(name)
    assert ring.run("health", "--wait", "2m") == 0

    kv = stack.enter_context(dynamo.connect(ring.url, timeout=10, wait=60))
    kv.put("new", bytes(100_000), pw="all")
    assert kv["lasting"] == 1
    until(lambda: all(shutil.disk_usage(disk).free > 30 << 20 for disk in ring.disks.values()))
