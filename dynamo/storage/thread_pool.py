"""Threads that wait for a slow disk, so that the event loop continues and reads overlap."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from threading import Thread
from typing import Any

THREADS_MAX = 32

Job = Callable[[], Any]
Done = Callable[[Any], None]


class ThreadPool:
    """Runs jobs in threads, which start on demand. Only one thread may call its methods."""

    def __init__(self, name: str) -> None:
        self._name = name  # of the threads
        self.unfinished = 0  # jobs whose callback has not run
        self.descriptor = -1  # see `open_signal`
        self._signal = -1
        self._is_signalled = False
        self._jobs: SimpleQueue[tuple[Job, Done] | None] = SimpleQueue()
        self._results: SimpleQueue[tuple[Done, Any]] = SimpleQueue()
        self._collected: list[tuple[Done, Any]] = []
        self._threads: list[Thread] = []

    @property
    def has_results(self) -> bool:
        """Whether `finish` would call a callback."""
        return bool(self._collected) or not self._results.empty()

    def open_signal(self) -> int:
        """Return a descriptor that is readable from the end of a job until `clear_signal`."""
        self.descriptor, self._signal = os.pipe()
        os.set_blocking(self.descriptor, False)
        return self.descriptor

    def clear_signal(self) -> None:
        """Reset the descriptor. Call `finish` afterwards."""
        with suppress(BlockingIOError):
            os.read(self.descriptor, 4096)
        self._is_signalled = False

    def submit(self, job: Job, done: Done) -> None:
        """Run `job` in a thread. `finish` passes its result or its exception to `done`."""
        self.unfinished += 1
        self._jobs.put((job, done))
        if len(self._threads) < min(self.unfinished, THREADS_MAX):
            self._add_thread()

    def _add_thread(self) -> None:
        thread = Thread(target=self._serve, name=self._name, daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the process is at its limit on threads
            if not self._threads:
                self._run_next()
        else:
            self._threads.append(thread)

    def finish(self) -> None:
        """Call `done` for the jobs that have ended."""
        while not self._results.empty():
            self._collected.append(self._results.get())
        while self._collected:
            done, result = self._collected.pop(0)
            self.unfinished -= 1
            done(result)

    def wait(self) -> None:
        """Block until no job is queued or running. Their callbacks are left to `finish`."""
        while len(self._collected) < self.unfinished:
            self._collected.append(self._results.get())

    def close(self) -> None:
        """Wait for all jobs, and stop the threads. Safe to repeat."""
        threads, self._threads = self._threads, []
        for _ in threads:
            self._jobs.put(None)
        for thread in threads:
            thread.join()
        if self._signal >= 0:
            os.close(self.descriptor)
            os.close(self._signal)
            self.descriptor = self._signal = -1

    def _serve(self) -> None:
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        """Run one job. Returns False if the pool is closing."""
        if (item := self._jobs.get()) is None:
            return False
        job, done = item
        try:
            result = job()
        except Exception as error:
            result = error.with_traceback(None)  # it would keep the database open
        self._results.put((done, result))
        if not self._is_signalled and self._signal >= 0:
            self._is_signalled = True
            os.write(self._signal, b"\0")
        return True
