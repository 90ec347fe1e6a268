"""Limits the bytes of values in the pages of a scan or range, for slow links.

The limit starts at what 1 Mbit/s carries in an eighth of the timeout, and grows while pages arrive
faster than that. Latency that their size cannot explain is ignored: it is due to distance or disks.
"""

from __future__ import annotations

from collections.abc import Iterable

from dynamo.client.calls.pacing import TIMEOUT_SHARE
from dynamo.core.base import messages as m

SLOW_BYTES_PER_MS = 125
GROWTH = 4
VALUE_OVERHEAD_BYTES = 64  # its context and times


class PageLimit:
    """`bytes` is the size that the next pages may have together."""

    def __init__(self, timeout_ms: int) -> None:
        self._allowed_ms = max(timeout_ms // TIMEOUT_SHARE, 1)
        self.restart()

    def restart(self) -> None:
        """Start over, because pages have timed out."""
        self._base_ms = 0
        self.bytes = SLOW_BYTES_PER_MS * self._allowed_ms

    def record(self, size: int, took_ms: int) -> None:
        """Record pages that have arrived without a retry, and the latency of the slowest."""
        self._base_ms = max(self._base_ms, took_ms - size // SLOW_BYTES_PER_MS)
        affordable = size * self._allowed_ms // max(took_ms - self._base_ms, 1)
        self.bytes = max(self.bytes, min(affordable, GROWTH * size))


def page_bytes(keys: list[bytes], rows: Iterable[m.ScanRow | None]) -> int:
    """Estimate the size of a page."""
    values = [len(value[m.VALUE_PAYLOAD]) for row in rows if row for value in row.values]
    return sum(map(len, keys)) + sum(values) + VALUE_OVERHEAD_BYTES * len(values)
