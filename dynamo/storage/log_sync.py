"""Decides when a store's log needs a sync, times the syncs, and can run them in a thread."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from time import perf_counter

from dynamo.storage.disk_waits import off_cpu_s
from dynamo.storage.thread_pool import ThreadPool

# Syncs are slow once this many in a row have each waited this long. A shorter wait is cheaper than
# passing the sync to a thread.
SLOW_SYNCS, SLOW_S = 8, 0.0008


class SyncState:
    """Tracks the writes that wait for a sync."""

    def __init__(self, clock: Callable[[], float] | None, interval_ms: int) -> None:
        """Without a `clock`, a sync is always due."""
        self._clock = clock
        self._interval_s = interval_ms / 1000
        self._synced_s = float("-inf")
        self.has_unsynced = False  # committed rows that no finished or running sync covers
        self._deferred_keys: list[bytes] | None = []  # of this step; None if it needs a commit

    def is_due(self) -> bool:
        return self._clock is None or self._clock() - self._synced_s >= self._interval_s

    def record_write(self, synced: bool) -> None:
        self.has_unsynced = not synced
        if synced and self._clock is not None:
            self._synced_s = self._clock()

    def record_sync(self) -> None:
        """Record a sync outside a commit, which does not restart the interval."""
        self.has_unsynced = False

    def defer(self, keys: list[bytes] | None) -> None:
        """Add the keys of a write to this step's. None means that the write needs a commit."""
        if keys is None:
            self._deferred_keys = None
        elif self._deferred_keys is not None:
            self._deferred_keys += keys

    def end_step(self) -> list[bytes] | None:
        """Return and forget the step's deferred keys."""
        keys, self._deferred_keys = self._deferred_keys, []
        return keys


class LogSyncer:
    """Runs one sync at a time in the background. `descriptor` becomes readable when it ends."""

    def __init__(self) -> None:
        self._pool = ThreadPool("dynamo-sync")  # its own, so that no sync is queued behind reads
        self.descriptor = self._pool.open_signal()
        self.is_running = False  # a sync has begun, and its result has not been collected
        self.is_slow = False
        self.last_us = 0  # the duration of the last background sync
        self._slow_in_a_row = 0
        self._results: list[float | Exception] = []

    @property
    def has_ended(self) -> bool:
        """Whether `wait` would return immediately."""
        return self._pool.has_results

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
        self._pool.submit(partial(_waited_s, sync), self._results.append)

    def wait(self) -> float:
        """Wait for the running sync. Return how many seconds it took, or raise its error."""
        self._pool.wait()
        self._pool.finish()
        result = self._results.pop()
        self.is_running = False
        if isinstance(result, Exception):
            raise result
        self._record(result)
        self.last_us = int(result * 1e6)
        return result

    def clear_signal(self) -> None:
        self._pool.clear_signal()

    def close(self) -> None:
        """Wait for any running sync, and stop the thread."""
        self._pool.close()

    def _record(self, waited_s: float) -> None:
        self._slow_in_a_row = self._slow_in_a_row + 1 if waited_s >= SLOW_S else 0
        self.is_slow = self._slow_in_a_row >= SLOW_SYNCS


def _waited_s(sync: Callable[[], None]) -> float:
    """Call `sync`, and return its duration without the CPU time, which grows with the batch."""
    began = off_cpu_s()
    sync()
    return off_cpu_s() - began
