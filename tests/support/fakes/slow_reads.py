"""Makes a store's reads count as slow, and lets a test decide when each one runs and ends."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from dynamo.storage import disk_waits, read_speed
from dynamo.storage.disk_store import DiskStore


class FakeDisk:
    """The clocks of a store. Time passes only in `read`, or when a test advances it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s, self.sleeps = 0.0, 0
        monkeypatch.setattr(read_speed, "perf_counter", lambda: self.now_s)
        monkeypatch.setattr(disk_waits, "off_cpu_s", lambda: self.now_s)
        monkeypatch.setattr(disk_waits, "thread_sleeps", lambda: self.sleeps)

    def read(self, seconds: float) -> None:
        self.now_s += seconds
        self.sleeps += 1

    def slow_down(self, store: DiskStore, seconds: float = 0.001) -> None:
        for _ in range(read_speed.SLOW_READS):
            store.read_speed.timed(self.read, seconds)
        assert store.slow_reads


class ManualReaders:
    """A `ThreadPool` without threads. A job is `queued`, then `running`, then `ended`."""

    descriptor = -1

    def __init__(self, name: str) -> None:
        self.queued: list[tuple[Callable[[], Any], Callable[[Any], None]]] = []
        self.running: list[tuple[Any, Callable[[Any], None]]] = []
        self.ended: list[tuple[Any, Callable[[Any], None]]] = []

    @property
    def unfinished(self) -> int:
        return len(self.queued) + len(self.running) + len(self.ended)

    def submit(self, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        self.queued.append((job, done))

    def run(self, index: int = 0) -> None:
        job, done = self.queued.pop(index)
        self.running.append((job(), done))

    def end(self, index: int = 0) -> None:
        self.ended.append(self.running.pop(index))

    def finish(self) -> None:
        while self.ended:
            result, done = self.ended.pop(0)
            done(result)

    def wait(self) -> None:
        while self.queued:
            self.run()
        while self.running:
            self.end()

    close = wait
