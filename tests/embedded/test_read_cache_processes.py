"""No cached read is stale while other processes write and the node is killed.

Each writer counts upward in its own key, and records every acknowledged count in a shared file. A
read is stale if it returns less than what was recorded, or read, before it began.
"""

from __future__ import annotations

import mmap
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path

import pytest

import dynamo
from dynamo.embedded import processes
from tests.embedded.cache_hits import cached
from tests.embedded.other_process import User, node, one
from tests.support import ROOT

pytestmark = [pytest.mark.net, pytest.mark.thorough]

WRITERS, KILLS = 2, 2
WRITES, HITS = 100, 500  # at least, in each run of the node
NODE_WITHOUT_INVALIDATION = """
import runpy
from dynamo.server.cache_table import CacheTable
CacheTable.invalidate = lambda self, key: None
runpy.run_module("dynamo", run_name="__main__")
"""


def acknowledged_counts(folder: Path) -> memoryview:
    with open(folder / "acknowledged", "r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("q")


def write(folder: Path, number: int) -> None:
    acknowledged, parent = acknowledged_counts(folder), os.getppid()
    with dynamo.local(path=folder / "ring") as ring, ring.client(cache=True, timeout=30) as kv:
        for value in count(1):
            if os.getppid() != parent:
                return
            with suppress(dynamo.OperationError):
                kv.put(f"k{number}", value, ttl=1000)
                acknowledged[number] = value
            time.sleep(0.002)  # leaves time for hits


def stale_reads(folder: Path, kills: int) -> list[tuple[int, int]]:
    """Return the value and the lowest valid value of each stale read."""
    (folder / "acknowledged").write_bytes(bytes(8 * WRITERS))
    acknowledged, seen, stale = acknowledged_counts(folder), [0] * WRITERS, []
    with ExitStack() as stack:
        ring = stack.enter_context(dynamo.local(nodes=1, path=folder / "ring"))
        kv = stack.enter_context(ring.client(cache=True, timeout=30, merge=max, write_back=False))
        for number in range(WRITERS):
            command = [sys.executable, "-m", __name__, str(folder), str(number)]
            stack.callback(stack.enter_context(subprocess.Popen(command, cwd=ROOT)).kill)
        for run in range(kills + 1):
            if run:
                os.kill(ring._process("n1").pid, signal.SIGKILL)  # any of the processes restarts it
            writes, hits = max(acknowledged) + WRITES, kv.metrics()["cache_hits"] + HITS
            deadline = time.monotonic() + 60
            while min(acknowledged) < writes or kv.metrics()["cache_hits"] < hits:
                assert time.monotonic() < deadline, "too few writes or hits"
                for number in [*range(WRITERS)] * 20:
                    lowest = max(acknowledged[number], seen[number])
                    seen[number] = kv.get(f"k{number}", 0)
                    if seen[number] < lowest:
                        stale.append((seen[number], lowest))
    return stale


@pytest.mark.heavy
def test_no_read_is_stale(tmp_path: Path) -> None:
    assert stale_reads(tmp_path, KILLS) == []


@pytest.mark.heavy
def test_the_check_fails_without_invalidation(tmp_path: Path, monkeypatch) -> None:
    command = "-c", NODE_WITHOUT_INVALIDATION, "node", "start", "--exit-with-stdin"
    monkeypatch.setattr(processes, "_COMMAND", command)
    assert stale_reads(tmp_path, 0)


def test_the_process_that_started_the_node_is_killed(tmp_path: Path) -> None:
    with ExitStack() as stack:
        first = User(tmp_path)
        stack.callback(first.kill)
        first.await_ready()
        kv = stack.enter_context(stack.enter_context(one(tmp_path)).client(cache=True, timeout=30))
        second = User(tmp_path)
        stack.callback(second.kill)
        second.await_ready()
        kills = first.kill, lambda: os.kill(node(tmp_path).pid, signal.SIGKILL)
        for value, kill in enumerate(kills):
            cached(kv, "a")
            kill()
            second.ask(f"kv.put('a', {value})")
            assert kv["a"] == cached(kv, "a") == value


if __name__ == "__main__":
    write(Path(sys.argv[1]), int(sys.argv[2]))
