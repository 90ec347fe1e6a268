"""Recovering 2 GB per node needs little more memory than serving it, and nodes keep responding.

This needs about 30 GB of disk space. With `-s`, it prints the peak memory of each stage.
"""

from __future__ import annotations

import random
import re
import shutil
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

import dynamo
from dynamo.admin.progress import wait_until
from dynamo.admin.transport import AdminTransport
from dynamo.cli.main import main

pytestmark = [
    pytest.mark.slow,
    pytest.mark.net,
    pytest.mark.timeout(7_200),
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
]

NODE_BYTES, VALUE_BYTES, PARTITIONS = 2 * 10**9, 200_000, 16
KEYS = [f"k{n}" for n in range(NODE_BYTES * 4 // 3 // VALUE_BYTES)]  # three replicas on four nodes
DELETED, KEPT = KEYS[: len(KEYS) // 20], KEYS[len(KEYS) // 20 :]
WAIT_S = 1_200
SETTINGS = {
    "durability": "interval",
    "suspicion_ms": 8_000,  # a node that is silent for this long counts as not responding
    "timeout_ms_max": 3_000,
    "exchange_bytes_per_s": 256 << 20,
    "transfer_bytes_per_s": 256 << 20,
}


def value_of(key: str) -> bytes:
    return random.Random(key).randbytes(VALUE_BYTES)


def in_batches(keys: list[str], call) -> None:
    """Call a batch method until it has succeeded for every key."""
    for at in range(0, len(keys), 16):
        batch = keys[at : at + 16]
        while batch := list(call(batch).failed):
            time.sleep(0.1)


class Recovery:
    def __init__(self, ring, folder: Path) -> None:
        self.ring, self.folder = ring, folder
        self.processes = {name: ring._process(name) for name in ring.nodes}
        self.peak_mb: dict[str, int] = {}
        self.silence_s: dict[str, float] = {}
        self.statuses: dict[str, dict] = {}

    @contextmanager
    def stage(self, title: str):
        """Record the peak memory of the nodes, and their longest time without a response."""
        done = threading.Event()
        self.peak_mb[title] = self.silence_s[title] = 0
        watcher = threading.Thread(target=self._watch, args=(title, done))
        began = time.monotonic()
        watcher.start()
        try:
            yield
        finally:
            done.set()
            watcher.join()
            seconds, silence_s = time.monotonic() - began, self.silence_s[title]
            print(f"{title}: {seconds:.0f} s, {self.peak_mb[title]} MB, silent {silence_s:.1f} s")

    def _watch(self, title: str, done: threading.Event) -> None:
        transport, heard = AdminTransport(), {}
        while not done.wait(0.2):
            running = {name: x for name, x in self.processes.items() if x.running}
            replies = transport.status({name: x.client for name, x in running.items()}, "status", 2)
            self.statuses |= replies
            for name, process in running.items():
                status = Path(f"/proc/{process.pid}/status").read_text()
                peak_mb = int(re.search(r"VmHWM:\s+(\d+)", status)[1]) * 1024 // 10**6
                self.peak_mb[title] = max(self.peak_mb[title], peak_mb)
                silence_s = time.monotonic() - heard.setdefault(name, time.monotonic())
                self.silence_s[title] = max(self.silence_s[title], silence_s)
            heard |= dict.fromkeys(replies, time.monotonic())

    def command(self, *arguments: str) -> None:
        assert main([*arguments, "--url", self.ring.url]) == 0

    def wait_for_rows(self, count: int) -> None:
        def has_rows() -> bool:
            return sum(self.statuses[name]["keys"] for name in self.ring.nodes) == 3 * count

        assert wait_until(has_rows, WAIT_S, 1)

    def restore(self, *names: str) -> None:
        for name in names:
            self.ring.stop(name)
        for name in names:
            node = self.folder / "ring" / name
            shutil.rmtree(node / "data")
            backup = self.folder / "saved" / name
            assert main(["restore", str(backup), "-c", str(node / "node.toml")]) == 0

    def start_and_sync(self, *names: str) -> None:
        for name in names:
            self.ring.start(name)
        self.ring.wait_converged(WAIT_S)
        for name in names:
            assert self.statuses[name]["stats"]["rows_set_aside"] > 0.9 * NODE_BYTES / VALUE_BYTES


@pytest.mark.parametrize("engine", [pytest.param("rocksdb", marks=pytest.mark.rocksdb), "sqlite"])
def test_recovery_needs_no_more_memory_than_serving(tmp_path, engine):
    options = {"path": tmp_path / "ring", "partitions": PARTITIONS, "engine": engine, **SETTINGS}
    try:
        with dynamo.local(nodes=4, auth=False, **options) as ring, ring.client(timeout=3) as kv:
            recovery = Recovery(ring, tmp_path)
            run_stages(recovery, kv)
    finally:
        shutil.rmtree(tmp_path)
    assert min(recovery.peak_mb.values()) > 0
    assert max(recovery.peak_mb.values()) <= max(512, 1.5 * recovery.peak_mb["serving"])
    assert max(recovery.silence_s.values()) < SETTINGS["suspicion_ms"] / 1000


def run_stages(recovery: Recovery, kv) -> None:
    ring = recovery.ring

    def verify(keys: list[str]):
        result = kv.get_many(keys, raise_on_error=False)
        assert all(result.found.get(x) == value_of(x) for x in keys if x not in result.failed)
        return result

    with recovery.stage("serving"):
        in_batches(
            KEYS,
            lambda keys: kv.put_many({key: value_of(key) for key in keys}, raise_on_error=False),
        )
        in_batches(KEYS[::4], verify)
        ring.wait_converged(WAIT_S)
        recovery.command("backup", str(recovery.folder / "saved"))
        in_batches(DELETED, lambda keys: kv.delete_many(keys, raise_on_error=False))
        recovery.wait_for_rows(len(KEPT))
    recovery.restore("n1")
    with recovery.stage("restore one node"):
        recovery.start_and_sync("n1")
        recovery.wait_for_rows(len(KEPT))
    with recovery.stage("purge its quarantine"):
        recovery.command("quarantine", "--purge")
    recovery.restore("n1", "n2", "n3")
    shutil.rmtree(recovery.folder / "saved")
    with recovery.stage("restore three nodes"):
        recovery.start_and_sync("n1", "n2", "n3")
        in_batches(KEPT, verify)
    ring.kill("n4")
    with recovery.stage("remove a node, and delete all keys"):
        ring.remove("n4", timeout=WAIT_S)
        in_batches(KEYS, lambda keys: kv.delete_many(keys, raise_on_error=False))
        recovery.wait_for_rows(0)
    with recovery.stage("bring it back, and purge its quarantine"):
        ring.start("n4")
        assert wait_until(lambda: recovery.statuses["n1"]["returned"], WAIT_S, 1)
        assert wait_until(lambda: recovery.statuses["n4"]["removal_state"] == "compared", WAIT_S, 1)
        assert recovery.statuses["n4"]["keys"] > len(KEPT) // 2
        recovery.command("quarantine", "--purge", "--all")
        assert wait_until(lambda: not recovery.statuses["n4"]["keys"], WAIT_S, 1)
