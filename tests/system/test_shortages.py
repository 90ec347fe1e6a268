"""A ring of real processes keeps serving while all of its hosts run short of each resource in turn.

It needs root, for small file systems. Memory is not capped by a control group, which would also
count those file systems. Each node's peak resident memory must stay within the manual's sizing.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from pathlib import Path
from threading import Event

import pytest
import zmq

import dynamo
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.server import config
from dynamo.server.startup.memory_check import needed_bytes
from dynamo.storage.space_policy import default_reserve
from tests.support.commands import Out, run_text
from tests.support.hosts.small_hosts import SmallHost, fill_disk, free_disk, small_disk
from tests.support.plugins.engines import ENGINES
from tests.support.plugins.ports import port_ranges
from tests.support.rings.processes.mixed_load import CALLS, DELETES, PUTS, SMALL_BYTES, MixedLoad

pytestmark = [
    pytest.mark.slow,
    pytest.mark.net,
    pytest.mark.timeout(900),
    pytest.mark.skipif(sys.platform != "linux", reason="needs tmpfs and /proc"),
]

NODES = ("n1", "n2", "n3")
DISK_BYTES = {"n1": 64 << 20, "n2": 64 << 20, "n3": 48 << 20}
TEMPORARY_BYTES, DESCRIPTORS, PENDING_BYTES = 1 << 20, 1_024, 32 << 20
BURST_CLIENTS, BURST_GETS, BURST_VALUE_BYTES = 12, 80, 4_000_000  # the gets of each client
FULL_DISK_S = 25  # so that many of the load's short TTLs end on the full disk
FILL_BYTES_MIN = 1 << 20  # at each poll, the other program takes half of the free space, or this
PATIENCE_S, POLL_S = 90, 0.5
ROUNDS = 5  # of the load, during each shortage and after it
FAILED_COMMIT = "the store failed; the uncommitted writes were not acknowledged"

# A put that one replica has stored and the others have refused has an unknown outcome.
NO_SPACE = (dynamo.DiskFull, dynamo.QuorumTimeout)

Errors = type[Exception] | tuple[type[Exception], ...]


class ShortageProcessRing:
    """Three nodes under load, and the checks that apply during every shortage."""

    def __init__(self, home: Path, engine: str, capsys: Out, stack: ExitStack) -> None:
        self._capsys = capsys
        self.temporary = stack.enter_context(small_disk(home / "tmp", TEMPORARY_BYTES))
        client_port, peer_port = port_ranges(len(NODES))
        self.ports = range(client_port, client_port + len(NODES))
        self.url = "dynamo://" + ",".join(f"127.0.0.1:{port}" for port in self.ports)
        options = f"--nodes 3 --engine {engine} --client-port {client_port} --peer-port {peer_port}"
        run_text(capsys, "config", "init", str(home), "--no-auth", *options.split())
        variables = {
            "DYNAMO_CLUSTER_PARTITIONS": "16",
            "DYNAMO_TUNING_PENDING_BYTES_MAX": str(PENDING_BYTES),
            "TMPDIR": str(self.temporary),
        }
        self.hosts = [SmallHost(home, name, variables, DESCRIPTORS) for name in NODES]
        for host in self.hosts:
            stack.enter_context(small_disk(host.disk, DISK_BYTES[host.name]))
            stack.callback(host.close)
        self.start(self.hosts)
        self._memory_bytes = needed_bytes(config.load(home / "n1.toml", variables))
        self.kv = stack.enter_context(dynamo.connect(self.url, timeout=10, wait=PATIENCE_S))
        self.load = MixedLoad(stack.enter_context(dynamo.connect(self.url, timeout=5)))
        self.commits_may_fail = False
        self.await_healthy()
        self.load.start()
        stack.callback(self.load.stop)

    def start(self, hosts: list[SmallHost]) -> None:
        for host in hosts:
            host.launch()
        for host in hosts:
            host.await_serving()

    def check(self) -> None:
        self.load.check()
        for host in self.hosts:
            assert host.peak_memory_bytes() <= self._memory_bytes, host.name
            log = host.log()
            assert "Traceback" not in log, log
            is_excused = self.commits_may_fail and FAILED_COMMIT in log
            assert host.is_running or is_excused, f"{host.name} has exited: {log}"

    def until(self, condition: Callable[[], object], describe: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while self.check() or not condition():
            assert time.monotonic() < deadline, describe()
            time.sleep(POLL_S)

    def await_rounds(self) -> None:
        last = self.load.rounds + ROUNDS
        self.until(lambda: self.load.rounds > last, lambda: "the load is stuck")

    # --- health -----------------------------------------------------------------------------------

    def health(self) -> tuple[int, list[dict]]:
        """Return the exit code of `dynamo health`, and its findings and warnings."""
        self._capsys.readouterr()
        code = main(["health", "--json", "--url", self.url])
        output, error = self._capsys.readouterr()
        if code == exits.UNREACHABLE:
            return code, [{"what": error, "nodes": []}]
        report = json.loads(output)
        return code, report["findings"] + report["warnings"]

    def nodes_with(self, cause: str) -> set[str]:
        """Return the nodes for which `dynamo health` names this cause."""
        named = [each for each in self.health()[1] if re.search(cause, each["what"])]
        return {name for each in named for name in each["nodes"]}

    def await_cause(self, cause: str, nodes: int = len(NODES)) -> None:
        self.until(lambda: len(self.nodes_with(cause)) >= nodes, lambda: (cause, self.health()))

    def await_healthy(self) -> None:
        self.until(lambda: self.health()[0] == exits.OK, self.health)

    @contextmanager
    def shortage(self, cause: str, may_fail: Mapping[str, Errors]) -> Iterator[None]:
        """Allow only these calls to fail in the block. Afterwards, the ring recovers by itself."""
        assert not self.nodes_with(cause)
        yield
        self.until(lambda: not self.nodes_with(cause), self.health)
        self.await_healthy()
        self.await_rounds()
        failures = self.load.take_failures()
        assert [x for x in failures if not isinstance(x.error, may_fail.get(x.call, ()))] == []
        self.await_rounds()
        assert self.load.take_failures() == []

    def run(self, *words: str, code: int = exits.OK) -> str:
        return "".join(run_text(self._capsys, *words, "--url", self.url, code=code))


# --- the shortages --------------------------------------------------------------------------------


def own_data_reaches_the_reserve(ring: ShortageProcessRing) -> None:
    bucket, sent, stored = ring.kv.bucket("bulk"), [], {}

    def is_refused(size: int, count: int) -> bool:
        values = {f"{len(sent) + number}": os.urandom(size) for number in range(count)}
        sent.extend(values)
        acknowledged = bucket.put_many(values, pw="quorum", raise_on_error=False).found
        stored.update({key: values[key] for key in acknowledged})
        return not acknowledged

    def is_named() -> bool:
        """Write until `health` names a node. A compaction may then give it room for a moment."""
        named.update(ring.nodes_with("disk is full"))
        if not named:
            is_refused(100_000, 40)
        return bool(named)

    named = set()
    with ring.shortage("disk is full", dict.fromkeys(PUTS, NO_SPACE)):
        ring.until(is_named, ring.health)
        assert named == {"n3"}
        for _ in range(10):  # with their overhead, these take more than the reserve of n3
            ring.until(lambda: not is_refused(SMALL_BYTES, 400), ring.health)
        ring.until(lambda: is_refused(100_000, 40), ring.health)
        ring.await_cause("disk is full", nodes=2)  # the third has no quorum for further puts
        ring.await_rounds()
        for host in ring.hosts:
            assert host.free_bytes() > default_reserve(DISK_BYTES[host.name]) // 4, host.name
        listed = {entry.key: entry.value for entry in bucket.scan()}
        assert [key for key, value in stored.items() if listed.get(key) != value] == []
        bucket.delete_many(sent, raise_on_error=True)


def another_program_fills_the_disk(ring: ShortageProcessRing) -> None:
    def has_stayed_full() -> bool:
        for host in ring.hosts:
            fill_disk(host.disk, max(FILL_BYTES_MIN, host.free_bytes() // 2))
        return time.monotonic() > end

    with ring.shortage("disk is full", dict.fromkeys(PUTS + DELETES, NO_SPACE)):
        ring.commits_may_fail, end = True, time.monotonic() + FULL_DISK_S
        ring.until(has_stayed_full, ring.health)
        ring.await_cause("disk is full", nodes=sum(host.is_running for host in ring.hosts))
        ring.await_rounds()
        for host in ring.hosts:
            free_disk(host.disk)
        ring.start([host for host in ring.hosts if not host.is_running])  # as systemd would
        ring.commits_may_fail = False


def burst_of_large_gets(ring: ShortageProcessRing) -> None:
    value, has_ended = os.urandom(BURST_VALUE_BYTES), Event()
    refused = (dynamo.Overloaded, dynamo.QuorumTimeout)

    async def get(kv: dynamo.AsyncClient) -> bool:
        with suppress(*refused):
            assert await kv.get("catalog") == value
            return True
        return False

    async def send_bursts() -> None:
        async with AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(dynamo.connect_async(ring.url, timeout=5))
                for _ in range(BURST_CLIENTS)
            ]
            while not has_ended.is_set():
                assert any(await asyncio.gather(*map(get, clients * BURST_GETS)))

    ring.kv.put("catalog", value, w="all")
    with ring.shortage("memory", dict.fromkeys(CALLS, refused)), ThreadPoolExecutor(1) as thread:
        bursts = thread.submit(asyncio.run, send_bursts())
        try:
            ring.await_cause("memory", nodes=1)
        finally:
            has_ended.set()
        bursts.result()


def leaked_connections(ring: ShortageProcessRing) -> None:
    context, leaked = zmq.Context(), []
    context.set(zmq.MAX_SOCKETS, len(NODES) * DESCRIPTORS)

    def leak(count: int) -> None:
        for _ in range(count):
            leaked.append(context.socket(zmq.DEALER))
            for port in ring.ports:
                leaked[-1].connect(f"tcp://127.0.0.1:{port}")

    def refusing() -> list[str]:
        return [host.name for host in ring.hosts if "too many connections" in host.log()]

    with ring.shortage("descriptors", {}):
        try:
            ring.until(lambda: ring.nodes_with("descriptors") or leak(20), ring.health)
            assert refusing() == [], "the warning must come first"
            ring.until(lambda: len(refusing()) == len(NODES) or leak(50), refusing)
            ring.await_rounds()  # on the connections that it already has
            assert all(host.open_descriptors() < DESCRIPTORS for host in ring.hosts)
            assert "descriptors" in ring.run("health", code=exits.UNREACHABLE)
        finally:
            context.destroy(linger=0)


def unread_log_pipe(ring: ShortageProcessRing) -> None:
    with ring.shortage(r"\blog\b", {}), ExitStack() as pipes:
        for host in ring.hosts:
            pipes.enter_context(host.log_pipe.blocked())
        ring.run("node", "compact")  # every node logs that
        ring.await_cause(r"\blog\b")
        ring.await_rounds()


def unusable_temporary_directory(ring: ShortageProcessRing) -> None:
    """This is no shortage for a node, so `health` has nothing to name."""

    def restart(host: SmallHost) -> None:
        ring.check()
        host.stop()
        ring.start([host])
        ring.await_healthy()

    with ring.shortage("temporary", {}):
        fill_disk(ring.temporary, TEMPORARY_BYTES - 4096)  # Python would skip one with no room
        restart(ring.hosts[0])
        free_disk(ring.temporary)
        ring.hosts[1].has_temporary_directory = False
        restart(ring.hosts[1])
        ring.run("node", "compact")


SHORTAGES = (
    own_data_reaches_the_reserve,
    another_program_fills_the_disk,
    burst_of_large_gets,
    leaked_connections,
    unread_log_pipe,
    unusable_temporary_directory,
)


@pytest.mark.parametrize("engine", ENGINES)
def test_ring_keeps_serving_through_each_shortage_and_recovers(engine, tmp_path, capsys):
    with ExitStack() as stack:
        ring = ShortageProcessRing(tmp_path, engine, capsys, stack)
        ring.await_rounds()
        for shortage in SHORTAGES:
            shortage(ring)
        ring.load.stop()
        ring.check()
        for host in ring.hosts:  # so that the last reads see only what is on the disks
            host.kill()
        ring.start(ring.hosts)
        ring.await_healthy()
        ring.load.verify(ring.kv)
