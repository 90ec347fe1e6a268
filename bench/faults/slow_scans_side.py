"""Measures one activity for `slow_scans`, with the dynamo package that is on the path."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from statistics import median
from typing import Any

import dynamo
from dynamo.admin.transport import AdminTransport

TIMEOUT_S, LIMIT_S, POLL_S, GET_PAUSE_S = 30.0, 60.0, 0.05, 0.02
VALUE_BYTES = 3_000  # about one disk read per row
PURGE_TTL_S = 4


class Trial:
    """A ring of three nodes with cold data. Each activity prepares, yields, and then runs."""

    def __init__(self, ring: Any, keys: int) -> None:
        self.ring = ring
        self.values = {f"cold:{number:06}": os.urandom(VALUE_BYTES) for number in range(keys)}

    def fill(self, group: str = "", **options: Any) -> None:
        with self.ring.client(timeout=TIMEOUT_S) as kv:
            bucket = kv.bucket("cold").group(group) if group else kv.bucket("cold")
            bucket.put_many(self.values, raise_on_error=True, **options)

    def await_all(self, what: str, is_done: Callable[[Any], bool]) -> None:
        nodes = {name: self.ring._process(name).client for name in self.ring.nodes}
        deadline = time.monotonic() + LIMIT_S
        while time.monotonic() < deadline:
            replies = AdminTransport().status(nodes, what, TIMEOUT_S).values()
            if len(replies) == len(nodes) and all(map(is_done, replies)):
                return
            time.sleep(POLL_S)
        raise TimeoutError(f"not finished within {LIMIT_S:g} s")

    def _check(self, read: Callable[[Any], Any]) -> None:
        with self.ring.client(timeout=TIMEOUT_S) as kv:
            if {entry.key: entry.value for entry in read(kv.bucket("cold"))} != self.values:
                raise AssertionError("wrong data")

    def scan(self) -> Iterator[None]:
        self.fill()
        yield
        self._check(lambda bucket: bucket.scan())

    def group(self) -> Iterator[None]:
        self.fill("group")
        yield
        self._check(lambda bucket: bucket.group("group").range())

    def scrub(self) -> Iterator[None]:
        self.fill()
        yield
        for name in self.ring.nodes:
            address = self.ring._process(name).client
            AdminTransport().change(address, "repair", {"do": "read"}, TIMEOUT_S)
        self.await_all("repair", lambda reply: not reply["scrub"]["hurried"])

    def repair(self) -> Iterator[None]:
        self.fill()
        self.ring.stop("n3")
        shutil.rmtree(self.ring.path / "n3" / "data")
        yield
        self._start_n3()
        self.await_all("status", lambda reply: reply["keys"] > len(self.values))

    def hints(self) -> Iterator[None]:
        self.ring.stop("n3")
        self.fill()
        yield
        self._start_n3()
        self.await_all("status", lambda reply: not any(reply["hints"].values()))

    def _start_n3(self) -> None:
        self.ring._processes["n3"].launch(self.ring._config_of("n3"))
        self.ring._processes["n3"].await_serving()

    def join(self) -> Iterator[None]:
        self.fill()
        yield
        self.ring.add_node()

    def purge(self) -> Iterator[None]:
        self.fill(ttl=PURGE_TTL_S)
        yield
        self.await_all("status", lambda reply: reply["keys"] == 1)


@contextmanager
def slow_reads(pid: int, read_ms: float) -> Iterator[None]:
    calls = "pread64,preadv,preadv2"
    delay = f"inject={calls}:delay_enter={int(read_ms * 1_000)}"
    command = ["strace", "-f", "-o", os.devnull, "-p", str(pid), "-e", f"trace={calls}"]
    with subprocess.Popen([*command, "-e", delay], stderr=subprocess.PIPE) as tracer:
        try:
            if b"attached" not in (line := tracer.stderr.readline()):
                raise OSError(line.decode())
            yield
        finally:
            tracer.terminate()


def timed_get(kv: Any) -> float:
    began = time.monotonic()
    with suppress(dynamo.DynamoError):  # a failed get counts with its duration
        assert kv.get("hot") == 1, "wrong data"
    took = time.monotonic() - began
    time.sleep(GET_PAUSE_S)
    return took


def measure(activity: str, engine: str, keys: int, read_ms: float, gets: bool) -> dict[str, Any]:
    options = (
        {"timeout_ms_max": 2_000, "background_timeout_ms": 2_000} if activity == "purge" else {}
    )
    with ExitStack() as stack:
        ring = stack.enter_context(
            dynamo.local(3, engine=engine, partitions=8, auth=False, **options)
        )
        kv = stack.enter_context(ring.client(timeout=TIMEOUT_S))
        kv.put("hot", 1, w=3)
        steps = getattr(Trial(ring, keys), activity)()
        next(steps)
        running = [name for name in ring.nodes if ring._process(name).running]
        for name in running:
            ring.stop(name)
        for name in running:  # with empty caches
            ring._processes[name].launch(ring._config_of(name))
        for name in running:
            ring._processes[name].await_serving()
            stack.enter_context(slow_reads(ring._process(name).pid, read_ms))
        alone = median(timed_get(kv) for _ in range(15))
        time.sleep(0 if gets else 1)  # until the nodes count as idle
        began, waits = time.monotonic(), []
        work = stack.enter_context(ThreadPoolExecutor(1)).submit(next, steps, None)
        while gets and not work.done():
            waits.append(max(0.0, timed_get(kv) - alone) * 1_000 / read_ms)
        error = work.exception()
        if isinstance(error, AssertionError):
            raise error
        return {"seconds": time.monotonic() - began, "waits": waits, "error": str(error or "")}


if __name__ == "__main__":
    print(json.dumps(measure(**json.loads(sys.argv[1])) | {"module": dynamo.__file__}))
