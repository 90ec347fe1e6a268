"""Remembers when hints were removed, in constant memory, for the purge (see `collection`)."""

from __future__ import annotations

from array import array
from zlib import crc32

from dynamo.core.base.turn import NEVER_MS

SLOTS = 1 << 16


class HintRemovals:
    """The time of the latest removal for each hash of a key. A collision only delays a purge."""

    def __init__(self) -> None:
        self._removed_ms = array("q", [-NEVER_MS]) * SLOTS

    def record(self, storage_key: bytes, now_ms: int) -> None:
        self._removed_ms[crc32(storage_key) % SLOTS] = now_ms

    def record_all(self, now_ms: int) -> None:
        """Record the removal of hints whose keys are unknown."""
        self._removed_ms = array("q", [now_ms]) * SLOTS

    def latest_ms(self, storage_key: bytes) -> int:
        """Return a time after which no hint for this key was removed."""
        return self._removed_ms[crc32(storage_key) % SLOTS]
