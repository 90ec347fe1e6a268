"""A bounded set of the digests that were added last.

A digest selects a slot, which keeps four other bytes of it. A full slot drops its oldest entry.
Unlike a Bloom filter, the set thus never fills up: a digest that was not added is found with a
probability of at most 1,024 / 2^32, or one in four million. A put looks for a few digests.
"""

from __future__ import annotations

ENTRY_BYTES = 4
SLOT_BYTES = 1_024 * ENTRY_BYTES
SLOT_OVERHEAD = 128  # the bytes object and its dictionary entry
# Slots fill unevenly. A digest is all but certain to remain for 840 additions per slot.
BYTES_PER_KEY = (SLOT_BYTES + SLOT_OVERHEAD) / 840


class EvictedKeys:
    """A set of digests of at least eight bytes, which grows up to `budget` bytes."""

    __slots__ = ("_slot_bytes", "_slot_count", "_slots")

    def __init__(self, budget: int) -> None:
        self._slots: dict[int, bytes] = {}
        self._slot_count = budget // (SLOT_BYTES + SLOT_OVERHEAD) + 1
        room = budget // self._slot_count - SLOT_OVERHEAD
        self._slot_bytes = max(room // ENTRY_BYTES, 1) * ENTRY_BYTES

    def __contains__(self, digest: bytes) -> bool:
        return _find(self._slots.get(self._slot_of(digest), b""), digest[:ENTRY_BYTES]) >= 0

    def add(self, digest: bytes) -> None:
        """Make a digest the newest."""
        number, entry = self._slot_of(digest), digest[:ENTRY_BYTES]
        slot = self._slots.get(number, b"")
        if (start := _find(slot, entry)) >= 0:
            slot = slot[:start] + slot[start + ENTRY_BYTES :]
        self._slots[number] = (slot + entry)[-self._slot_bytes :]

    def _slot_of(self, digest: bytes) -> int:
        return int.from_bytes(digest[ENTRY_BYTES:]) % self._slot_count


def _find(slot: bytes, entry: bytes) -> int:
    """Return the offset of an entry, or -1. A match across two entries does not count."""
    start = slot.find(entry)
    while start > 0 and start % ENTRY_BYTES:
        start = slot.find(entry, start + 1)
    return start
