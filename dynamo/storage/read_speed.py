"""Detects that reads wait for the disk, and that they no longer do.

    fast ── a long read ──▶ timing ── SLOW_READS reads block ──▶ slow
      ▲                       │                                   │
      └─── FAST_READS fast ───┴───── or none blocks for KEPT_S ───┘

A read is long if it takes `WAIT_S_MIN`. Checking whether it has blocked costs system calls (see
`disk_waits`), so that begins after a long read. Fast reads in between do not hide slow ones.
A node that is short of CPU time often has long reads, so if none of the timed reads has blocked,
long reads are ignored for `UNTIMED_S`.

Reads in threads cannot be timed, because they also wait for the interpreter lock. While reads are
slow, the event loop therefore does some itself (`is_test_due`), until the next one blocks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from statistics import median_low
from time import perf_counter

from dynamo.storage.disk_waits import WAIT_S_MIN, WaitStopwatch

SLOW_READS = 3
FAST_READS = 512
KEPT_S = 60.0
UNTIMED_S = 2.0
# The time from a slow read to the next test, as a multiple of its duration, and its bounds.
TEST_FACTOR, TEST_S_MIN, TEST_S_MAX = 100, 0.25, 2.0
SAMPLES = 5


class ReadSpeed:
    """Whether a store's reads are slow."""

    def __init__(self) -> None:
        self.is_slow = False
        self.is_timing = False  # reads should go through `timed`; true whenever `is_slow` is
        self.on_slow: Callable[[], None] = lambda: None  # called after each slow read
        self.blocked_reads = 0  # since the store was opened
        self._durations_s: deque[float] = deque(maxlen=SAMPLES)  # of the latest blocked reads
        self._fast_reads = 0  # since the last of those
        self._test_at_s = 0.0
        self._fast_at_s = 0.0
        self._untimed_until_s = 0.0

    @property
    def read_us(self) -> int:
        """The typical duration of a slow read, or 0 if reads are fast."""
        return int(median_low(self._durations_s) * 1e6) if self.is_slow else 0

    def on_long_read(self) -> None:
        """Begin to time reads, unless that has just shown that none blocks."""
        self.is_timing = self.is_timing or perf_counter() >= self._untimed_until_s

    def timed[Argument, Result](
        self, read: Callable[[Argument], Result], argument: Argument
    ) -> Result:
        """Call `read` in this thread, and record whether it blocked."""
        stopwatch, began_s = WaitStopwatch(), perf_counter()
        result = read(argument)
        now_s = perf_counter()
        if now_s - began_s >= WAIT_S_MIN and stopwatch.check():
            self._record_blocked(stopwatch.waited_s, now_s)
        elif not self.is_slow:  # otherwise it was probably prefetched, which shows nothing
            self._record_fast()
        return result

    def is_test_due(self) -> bool:
        """Whether the next uncached read should go through `test` instead of a thread."""
        return perf_counter() >= self._test_at_s

    def test[Argument, Result](
        self, read: Callable[[Argument], Result], argument: Argument
    ) -> Result:
        """Like `timed`, for a read that would have gone to a thread."""
        result = self.timed(read, argument)
        self._record_fast()
        return result

    def expire(self) -> None:
        """Consider reads fast if none has blocked for long."""
        if perf_counter() >= self._fast_at_s:
            self._reset()

    def _record_blocked(self, duration_s: float, now_s: float) -> None:
        self.blocked_reads += 1
        self._durations_s.append(duration_s)
        self._fast_reads = 0
        self._test_at_s = now_s + min(max(TEST_FACTOR * duration_s, TEST_S_MIN), TEST_S_MAX)
        self._fast_at_s = now_s + KEPT_S
        self.is_timing = True
        self.is_slow = len(self._durations_s) >= SLOW_READS
        if self.is_slow:
            self.on_slow()

    def _record_fast(self) -> None:
        self._fast_reads += 1
        if self._fast_reads >= FAST_READS:
            if not self._durations_s:
                self._untimed_until_s = perf_counter() + UNTIMED_S
            self._reset()

    def _reset(self) -> None:
        self.is_slow = self.is_timing = False
        self._durations_s.clear()
        self._fast_reads = 0
