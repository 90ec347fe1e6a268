"""Times the syncs of a store's log, and runs them in a thread on request."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from threading import Thread
from time import perf_counter, thread_time

# Syncs are slow once this many in a row have each waited this long. A shorter wait is cheaper than
# passing the sync to a thread.
SLOW_SYNCS, SLOW_S = 8, 0.0008


class LogSyncer:
    """Runs one sync at a time in the background. `descriptor` becomes readable when it ends."""

    def __init__(self) -> None:
        self.descriptor, self._signal = os.pipe()
        os.set_blocking(self.descriptor, False)
        self.is_running = False  # a sync has begun, and its result has not been collected
        self.is_slow = False
        self._slow_in_a_row = 0
        self._requests: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._results: SimpleQueue[float | Exception] = SimpleQueue()
        self._thread = Thread(target=self._serve, name="dynamo-sync", daemon=True)
        self._thread.start()

    @property
    def has_ended(self) -> bool:
        """Whether `wait` would return immediately."""
        return not self._results.empty()

    def run(self, sync: Callable[[], None]) -> None:
        """Sync in the calling thread."""
        if self._slow_in_a_row:
            self._record(_waited_s(sync))
        else:  # reading the CPU time takes two system calls, and matters only if this is slow
            began = perf_counter()
            sync()
            self._record(perf_counter() - began)

    def begin(self, sync: Callable[[], None]) -> None:
        """Sync in the background."""
        assert not self.is_running, "one sync at a time"
        self.is_running = True
        self._requests.put(sync)

    def wait(self) -> float:
        """Wait for the running sync. Return how many seconds it took, or raise its error."""
        result = self._results.get()
        self.is_running = False
        if isinstance(result, Exception):
            raise result
        self._record(result)
        return result

    def clear_signal(self) -> None:
        with suppress(BlockingIOError):
            os.read(self.descriptor, 4096)

    def close(self) -> None:
        """Wait for any running sync, and stop the thread."""
        self._requests.put(None)
        self._thread.join()
        os.close(self.descriptor)
        os.close(self._signal)

    def _record(self, waited_s: float) -> None:
        self._slow_in_a_row = self._slow_in_a_row + 1 if waited_s >= SLOW_S else 0
        self.is_slow = self._slow_in_a_row >= SLOW_SYNCS

    def _serve(self) -> None:
        while (sync := self._requests.get()) is not None:
            try:
                self._results.put(_waited_s(sync))
            except Exception as error:
                self._results.put(error.with_traceback(None))  # it would keep the database open
            del sync
            os.write(self._signal, b"\0")


def _waited_s(sync: Callable[[], None]) -> float:
    """Call `sync`, and return its duration without the CPU time, which grows with the batch."""
    began = perf_counter() - thread_time()
    sync()
    return perf_counter() - thread_time() - began
