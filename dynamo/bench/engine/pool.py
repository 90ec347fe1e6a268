"""Starts and controls worker processes, and collects their logs."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection, Pipe, wait

from msgspec import DecodeError, msgpack

from dynamo.bench.engine.drivers import Spec
from dynamo.bench.engine.history import History, ReadLog, WriteLog
from dynamo.bench.engine.worker import Command, LoadSettings, Reply, WorkerPlan
from dynamo.bench.workloads.definition import Workload
from dynamo.bench.workloads.values import CorruptValue

REPLY_TIMEOUT_S = 90.0  # how long a worker may be silent when a reply is due
STOP_S = 15.0  # covers the longest request timeout
LEAD_S = 0.2  # for all workers to receive a command before the first operation
Progress = Callable[[str, float], None]  # the current activity, and the share of it that is done


class WorkerFailed(Exception):
    """A worker process exited, hung, or could not reach the store."""


class WorkerPool:
    """The workers of one benchmark. Create it with `workers`."""

    def __init__(self, workload: Workload, history: History, progress: Progress) -> None:
        self.workload, self.history, self._progress = workload, history, progress
        self.processes: list[subprocess.Popen[bytes]] = []
        self._writers: dict[Connection, int] = {}
        self._pending: list[Connection] = []
        self._replies: list[Reply] = []

    def spawn(self, drivers: Sequence[Spec], seed: int) -> None:
        command = [sys.executable, "-P", "-m", WorkerPlan.__module__]
        env = os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
        for number, driver in enumerate(drivers):
            ours, theirs = Pipe()
            with theirs:
                process = subprocess.Popen(command, stdin=theirs.fileno(), env=env, process_group=0)
            self.processes.append(process)
            writer = self._writers[ours] = next(self.history.writer_ids)
            self._send(ours, WorkerPlan(driver, self.workload, writer, number, len(drivers), seed))
        self.finish()

    def load(self) -> None:
        """Store the workload's initial keys."""
        if not self.workload.adds:
            for link in self._writers:
                self._send(link, Command("load"))
            self.finish()

    def start(self, settings: LoadSettings) -> float:
        """Start a run, and return when its warm-up ends."""
        # A closed loop has no schedule to fall behind, so its warm-up can include the lead time.
        overlap_s = 0.0 if settings.rate else min(LEAD_S, settings.warm_up_s)
        start = time.monotonic() + LEAD_S + settings.warm_up_s - overlap_s
        for link in self._writers:
            self._send(link, Command("run", settings, start))
        return start

    def wait(self, until: float, activity: str) -> None:
        """Show progress until the given time. Raises as soon as a worker fails."""
        began = time.monotonic()
        while (now := time.monotonic()) < until:
            self._progress(activity, (now - began) / (until - began))
            self._receive(min(0.25, until - now))

    def finish(self, patience_s: float = REPLY_TIMEOUT_S) -> list[Reply]:
        """Wait for the replies to the last command."""
        while self._pending:
            if not self._receive(patience_s):
                self._pending, self.history.complete = [], False
                raise WorkerFailed(f"a worker did not respond for {patience_s:g} s")
        replies, self._replies = self._replies, []
        return replies

    def close(self) -> None:
        """Let operations in flight finish, collect the history, and stop the workers."""
        try:
            for link in self._writers:
                with suppress(OSError):
                    link.send_bytes(msgpack.encode(Command("stop")))
            while self._pending:
                with suppress(WorkerFailed, CorruptValue):
                    self.finish(STOP_S)
            with suppress(subprocess.TimeoutExpired):
                for process in self.processes:
                    process.wait(STOP_S)
        finally:
            self.history.complete &= not self._pending
            for process in self.processes:
                process.kill()
                process.wait()
            for link in self._writers:
                link.close()

    def _send(self, link: Connection, message: WorkerPlan | Command) -> None:
        self._pending.append(link)
        with suppress(OSError):  # `_receive` reports a worker that has exited
            link.send_bytes(msgpack.encode(message))

    def _receive(self, timeout_s: float) -> bool:
        ready = wait(self._pending, timeout_s)
        for link in [link for link in self._pending if link in ready]:
            try:
                reply: Reply | int = msgpack.decode(link.recv_bytes(), type=Reply | int)
            except EOFError, OSError, DecodeError:
                reply, self.history.complete = Reply(failure="a worker process exited"), False
            if isinstance(reply, int):
                self._progress(f"Loading {self.workload.count:,} keys", reply / self.workload.count)
                continue
            if reply.writes:
                writer = self._writers[link]
                self.history.writes[writer] = WriteLog.unpack(reply.writes)
                self.history.reads[writer] = ReadLog.unpack(reply.reads)
                self.history.reads[writer].extras = reply.extras
            self._pending.remove(link)
            self._replies.append(reply)
            if reply.failure:
                raise (CorruptValue if reply.corrupt else WorkerFailed)(reply.failure)
        return bool(ready)


@contextmanager
def workers(
    drivers: Sequence[Spec], workload: Workload, seed: int, history: History, progress: Progress
) -> Iterator[WorkerPool]:
    """Run one worker per driver. `history` is up to date afterwards, even after an interrupt."""
    pool = WorkerPool(workload, history, progress)
    try:
        pool.spawn(drivers, seed)
        yield pool
    finally:
        pool.close()
