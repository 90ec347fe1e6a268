"""The keys that this client has just written, whose reads go to the primary.

The primary coordinated the write, so it has the value even if other replicas are still storing it.
This gives read-your-writes at r=1 or w=1 in a healthy ring, although other reads use any replica.

This is suspended while nodes reject requests for overload. Hot keys have always just been written,
so most reads would go to the busiest node, and a rejected read moves to another replica anyway.
"""

from __future__ import annotations

RECENT_MS = 1_000
KEYS_MAX = 4_096  # per generation; far more than the writes that a replica normally lags behind


class RecentWrites:
    """Two generations of keys. A key is kept for at least `RECENT_MS` or `KEYS_MAX` writes."""

    __slots__ = ("_new", "_old", "_resume_ms", "_until_ms")

    def __init__(self) -> None:
        self._new: set[bytes] = set()
        self._old: set[bytes] = set()
        self._until_ms = 0  # when the new generation ends
        self._resume_ms = 0  # when the latest suspension ends

    def add(self, key: bytes, now_ms: int) -> None:
        if now_ms >= self._until_ms or len(self._new) >= KEYS_MAX:
            self._old, self._new = self._new, set()
            self._until_ms = now_ms + RECENT_MS
        self._new.add(key)

    def suspend(self, now_ms: int) -> None:
        """Make `has` return False for the next `RECENT_MS`."""
        self._resume_ms = now_ms + RECENT_MS

    def has(self, key: bytes, now_ms: int) -> bool:
        return (key in self._new or key in self._old) and self.is_active(now_ms)

    def is_active(self, now_ms: int) -> bool:
        """Whether `has` can be true for any key."""
        return self._resume_ms <= now_ms < self._until_ms + RECENT_MS
