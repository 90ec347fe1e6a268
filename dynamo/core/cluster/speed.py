"""A node's own speed, which it reports to its peers in probe responses (see `outliers`).

A round trip alone cannot show a slow disk, because a probe writes nothing. Nor can it tell a busy
node from a slow one. Quartiles of the last `SAMPLES` steps keep single pauses out of the figures.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

SAMPLES = 16
SAMPLES_MIN = 4
STEP_COST = 2  # the fixed cost of a step, in messages
SYNC_KEPT_MS = 5_000  # after this long without a write, the disk's speed is unknown
LONG_STEP_MS = 30  # see `busy_nodes`
LONG_STEPS_MIN, LONG_STEPS_KEPT_MS = 3, 5_000


class Speed(NamedTuple):
    """Typical durations in microseconds, or 0 where they are unknown."""

    step_us: int = 0  # of a step with its commit, which a probe may have to wait for
    message_us: int = 0  # of handling one message
    sync_us: int = 0  # of committing a step that wrote rows, or of a slow read if that is longer


class StepTimes:
    """The durations of the latest steps. The caller of `Node.step` measures them."""

    def __init__(self) -> None:
        self._steps: deque[int] = deque(maxlen=SAMPLES)
        self._messages: deque[int] = deque(maxlen=SAMPLES)
        self._syncs: deque[int] = deque(maxlen=SAMPLES)
        self._synced_ms = 0
        self._reads: deque[int] = deque(maxlen=SAMPLES)
        self._read_ms = 0
        self._long_steps: deque[tuple[int, int]] = deque(maxlen=SAMPLES)  # when, and the ms
        # Set during a step.
        self.messages = 0  # 0 if it also did background work
        self.wrote = False  # it wrote rows, and did not defer their sync

    def record(self, work_us: int, commit_us: int, now_ms: int) -> None:
        """Record the step that has just been committed."""
        self._steps.append(work_us + commit_us)
        if self.messages:
            self._messages.append(work_us // (self.messages + STEP_COST))
        if self.wrote:
            self.record_sync(commit_us, now_ms)

    def record_sync(self, sync_us: int, now_ms: int) -> None:
        self._syncs.append(sync_us)
        self._synced_ms = now_ms

    def record_slow_read(self, read_us: int, now_ms: int) -> None:
        """Record a sample of the reads that run in threads, and so do not lengthen the steps."""
        self._reads.append(read_us)
        self._read_ms = now_ms

    def record_long_step(self, took_ms: int, now_ms: int) -> None:
        """Record a step that took at least `LONG_STEP_MS`, including its input and output."""
        self._long_steps.append((now_ms, took_ms))

    def long_step_ms(self, now_ms: int) -> int:
        """The median of the recent long steps, or 0 if there were only a few."""
        steps = self._long_steps
        while steps and now_ms - steps[0][0] > LONG_STEPS_KEPT_MS:
            steps.popleft()
        if len(steps) < LONG_STEPS_MIN:
            return 0
        return sorted([took_ms for _, took_ms in steps])[len(steps) // 2]

    def speed(self, now_ms: int) -> Speed:
        if now_ms - self._synced_ms > SYNC_KEPT_MS:
            self._syncs.clear()
        if now_ms - self._read_ms > SYNC_KEPT_MS:
            self._reads.clear()
        disk_us = max(_quartile(self._syncs, 2), _quartile(self._reads, 2))
        return Speed(_quartile(self._steps, 3), _quartile(self._messages, 1), disk_us)


def _quartile(samples: deque[int], number: int) -> int:
    return sorted(samples)[len(samples) * number // 4] if len(samples) >= SAMPLES_MIN else 0
