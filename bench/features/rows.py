"""One row of the table, and the stores that rows use."""

from __future__ import annotations

import os
import resource
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import dynamo
from bench.peers.servers import Servers

SMALL, LARGE = os.urandom(100), os.urandom(1_000_000)
TIMEOUT_S = 60

Call = Callable[[], Any]


@dataclass(frozen=True)
class Task:
    """What one store does for a row."""

    call: Call
    load: Call | None = None  # runs once, beforehand
    reset: Call | None = None  # runs before each measurement


@dataclass(frozen=True)
class Row:
    name: str
    ours: Task
    peer: Task | None
    calls: int = 1  # per measurement
    size: int = 0  # the number of keys or entries, if `--scale` multiplies it
    expected: Any = None  # if set, the result of our call must equal it
    is_long: bool = False  # it is measured once, without a warm-up
    peer_name: str = "Redis"


Rows = Iterator[Row]


@dataclass
class Stores:
    """A ring and its peers. The side that measures a base checkout does not call the peers."""

    url: str
    kv: dynamo.Client
    redis: Any
    redis_port: int
    etcd_address: str  # "" without etcd
    servers: Servers  # for further processes, and files
    scale: int
    pids: dict[str, list[int]] = field(default_factory=dict)  # of "dynamo", and of each peer


class Cost(NamedTuple):
    """Milliseconds per call. The caller's CPU time includes the commands that it runs."""

    elapsed_ms: float
    caller_ms: float
    servers_ms: float


def both(name: str, call: Callable[[Any], Any], ours: Any, peer: Any, **options: Any) -> Row:
    """Return a row for two clients that have the same interface."""
    return Row(name, Task(lambda: call(ours)), Task(lambda: call(peer)), **options)


def measure(call: Call, calls: int, pids: list[int]) -> tuple[Cost, Any]:
    """Return the cost of a call, and its last result."""
    before = _times_ms(pids)
    for _ in range(calls):
        result = call()
    used = [(end - start) / calls for start, end in zip(before, _times_ms(pids), strict=True)]
    return Cost(*used), result


def _times_ms(pids: list[int]) -> Cost:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    own_s = time.process_time() + children.ru_utime + children.ru_stime
    return Cost(1_000 * time.perf_counter(), 1_000 * own_s, sum(map(cpu_ms, pids)))


def cpu_ms(pid: int) -> float:
    """Return the CPU time of a process. `machine.cpu_seconds` is too coarse for short calls."""
    total_ns = 0
    for path in Path(f"/proc/{pid}/task").glob("*/schedstat"):
        with suppress(OSError):  # the thread has ended
            total_ns += int(path.read_text().split()[0])
    return total_ns / 1e6
