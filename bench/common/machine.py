"""CPU and memory accounting from /proc, and the commit under test."""

from __future__ import annotations

import os
import resource
import subprocess
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


def _stat(pid: int) -> list[str]:
    """Return the fields that follow the process name, or none if the process has exited."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return []


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process. schedstat is preferred, since ticks are 10 ms long."""
    with suppress(OSError, IndexError, ValueError):
        tasks = Path(f"/proc/{pid}/task").iterdir()
        if total := sum(int((task / "schedstat").read_text().split()[0]) for task in tasks):
            return total / 1e9
    return sum(map(int, _stat(pid)[11:13])) / TICKS_PER_SECOND


class ProcessTotals(NamedTuple):
    """What a process has used since it started, including threads and children that have exited."""

    cpu_s: float
    main_thread_s: float  # exact, and without compactions
    written_bytes: int  # to the disk


def totals(pid: int) -> ProcessTotals | None:
    """Return a process's totals, or None if it has exited."""
    try:
        ticks = sum(map(int, _stat(pid)[11:15]))
        main_thread_ns = int(Path(f"/proc/{pid}/schedstat").read_text().split()[0])
        io = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    except OSError:
        return None
    return ProcessTotals(ticks / TICKS_PER_SECOND, main_thread_ns / 1e9, int(io["write_bytes"]))


def memory_mb(pids: Iterable[int]) -> list[float]:
    """Return the resident memory of the processes that are still running."""
    page = os.sysconf("SC_PAGE_SIZE")
    return [round(int(stat[21]) * page / 1e6, 1) for stat in map(_stat, pids) if stat]


def descriptors(pid: int) -> int:
    """Return the number of open file descriptors of a process, or 0 if it has exited."""
    try:
        return len(os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return 0


def descendants(pid: int) -> list[int]:
    stats = {int(entry): _stat(int(entry)) for entry in os.listdir("/proc") if entry.isdigit()}
    pids = [pid]
    for parent in pids:
        pids += [child for child, stat in stats.items() if stat and int(stat[1]) == parent]
    return pids[1:]


class Usage(NamedTuple):
    """Elapsed and CPU seconds."""

    wall: float
    client: float  # this process
    workers: float
    servers: float  # by default all other child processes, including those that have exited
    machine: float

    @classmethod
    def now(
        cls, workers: Collection[int] = (), server_pids: Collection[int] | None = None
    ) -> Usage:
        ticks = list(map(int, Path("/proc/stat").read_text().split()[1:9]))
        busy = (sum(ticks) - ticks[3] - ticks[4]) / TICKS_PER_SECOND  # without idle and iowait
        if server_pids is None:
            servers = sum(map(cpu_seconds, {*descendants(os.getpid())} - {*workers}))
            servers += sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        else:
            servers = sum(map(cpu_seconds, server_pids))
        return cls(
            time.monotonic(), time.process_time(), sum(map(cpu_seconds, workers)), servers, busy
        )

    def since(self, before: Usage) -> Usage:
        return Usage(*(now - then for now, then in zip(self, before, strict=True)))

    @property
    def others_busy(self) -> float:
        """The number of cores that unrelated processes kept busy."""
        others = self.machine - self.client - self.workers - self.servers
        return round(max(0.0, others / self.wall), 2)


def commit() -> str:
    command = ["git", "describe", "--always", "--exclude=*", "--dirty=+changes"]
    with suppress(OSError, subprocess.CalledProcessError):
        return subprocess.check_output(command, cwd=ROOT, text=True, stderr=subprocess.PIPE).strip()
    return "unknown"
