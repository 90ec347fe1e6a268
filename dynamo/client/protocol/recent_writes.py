"""The keys that this client has just written, whose reads go to the primary.

The primary coordinated the write, so it has the value even if other replicas are still storing it.
This gives read-your-writes at r=1 or w=1 in a healthy ring, although other reads use any replica.
"""

from __future__ import annotations

RECENT_MS = 1_000
KEYS_MAX = 4_096  # per generation; far more than the writes that a replica normally lags behind


class RecentWrites:
    """Two generations of keys. A key is kept for at least `RECENT_MS` or `KEYS_MAX` writes."""

    __slots__ = ("_new", "_old", "_until_ms")

    def __init__(self) -> None:
        self._new: set[bytes] = set()
        self._old: set[bytes] = set()
        self._until_ms = 0  # when the new generation ends

    def add(self, key: bytes, now_ms: int) -> None:
        if now_ms >= self._until_ms or len(self._new) >= KEYS_MAX:
            self._old, self._new = self._new, set()
            self._until_ms = now_ms + RECENT_MS
        self._new.add(key)

    def has(self, key: bytes, now_ms: int) -> bool:
        return now_ms < self._until_ms + RECENT_MS and (key in self._new or key in self._old)
