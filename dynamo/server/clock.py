"""The monotonic clock that a node's steps use."""

from __future__ import annotations

import time

# This clock runs during suspend, because a frame's age is the difference of two such clocks.
# Windows has neither, and imports this module only for `dynamo version`.
_CLOCK = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", -1))


def monotonic_ms() -> int:
    return time.clock_gettime_ns(_CLOCK) // 1_000_000
