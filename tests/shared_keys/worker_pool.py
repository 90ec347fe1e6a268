"""Starts a real ring, a gateway and the worker processes, and runs rounds of calls on them."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count

import msgspec

import dynamo
from tests.shared_keys.callers import Round
from tests.shared_keys.history import Call
from tests.shared_keys.workers import CALLER_CLASSES, Report
from tests.support import ROOT
from tests.support.servers.serving import serving

DATABASES = {"siblings": 0, "newest": 1}  # by the `conflicts` property of their buckets
WORKERS = {
    "threads1": "threads",
    "threads2": "threads",
    "tasks1": "tasks",
    "tasks2": "tasks",
    "http": "http",
    "redis": "redis",
}
# A request that was resent to another node would give its key a second coordinator.
CLIENT_OPTIONS = "timeout=10s&tries=1"


class CoordinatorChanged(Exception):
    """A slow node has left its keys to another or taken them back, as on a busy machine.

    The manual then allows two conditional writes to succeed, and an increment to be lost.
    """


def workers_with(action: str) -> list[str]:
    return [name for name, kind in WORKERS.items() if hasattr(CALLER_CLASSES[kind], action)]


class WorkerPool:
    def __init__(self, ring: dynamo.LocalRing, processes: dict[str, subprocess.Popen]) -> None:
        self.ring = ring
        self._processes = processes
        self._keys = (f"key{number}" for number in count())

    def new_key(self) -> str:
        return next(self._keys)

    def run(self, round_: Round, workers: list[str] | None = None) -> list[Call]:
        """Run a round on these workers, or on all. No action may fail."""
        processes = [self._processes[name] for name in workers or WORKERS]
        for process in processes:
            print(msgspec.json.encode(round_).decode(), file=process.stdin, flush=True)
        lines = [process.stdout.readline() for process in processes]
        assert all(lines), "a worker has exited"
        reports = [msgspec.json.decode(line, type=Report) for line in lines]
        errors = [error for report in reports for error in report.errors]
        assert not errors, errors[0]
        return [call for report in reports for call in report.calls]

    @contextmanager
    def same_coordinators(self) -> Iterator[None]:
        """Raise CoordinatorChanged, instead of any other error, if that happens in the block."""
        before = self._slow_nodes()
        try:
            yield
        finally:
            if self._slow_nodes() != before:
                raise CoordinatorChanged

    def _slow_nodes(self) -> dict[str, tuple[set[str], int]]:
        """Return the nodes that each node avoids, and how often it has begun to avoid one."""
        return {
            name: (set(status.get("outliers", ())), status["stats"].get("outliers_found", 0))
            for name, status in self.ring._query_status(self.ring.nodes, 10).items()
        }


@contextmanager
def _worker(name: str, address: str) -> Iterator[subprocess.Popen]:
    command = [sys.executable, "-m", "tests.shared_keys.workers", name, WORKERS[name], address]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=ROOT, text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def worker_pool() -> Iterator[WorkerPool]:
    with ExitStack() as stack:
        ring = stack.enter_context(
            dynamo.local(nodes=3, partitions=8, durability="interval", auth=False)
        )
        with ring.client(timeout=10) as kv:
            kv.bucket(f"redis{DATABASES['newest']}").set_properties(conflicts="newest")
            kv.wait_converged(60)
        url = f"{ring.url}?{CLIENT_OPTIONS}"
        arguments = ["--url", url, "--port", "0", "--redis-port", "0", "--workers", "2"]
        gateway, http_url = stack.enter_context(serving("gateway", *arguments))
        redis_port = gateway.stdout.readline().strip().rpartition(":")[2]
        addresses = {"threads": url, "tasks": url, "http": http_url, "redis": redis_port}
        processes = {
            name: stack.enter_context(_worker(name, addresses[kind]))
            for name, kind in WORKERS.items()
        }
        pool = WorkerPool(ring, processes)
        pool.run(Round(0, [pool.new_key()], ["read", "get"], steps=1))  # waits for their start
        yield pool
