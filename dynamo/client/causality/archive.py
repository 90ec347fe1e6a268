"""Compact storage, within a byte budget, for the contexts that overflow the context cache.

A cached context takes several hundred bytes of Python objects. Here it is a packed record in one
of many byte strings, called pages, and its size does not depend on the length of the key:

    record = digest of caller and key, 12 bytes | length, 3 bytes | data

The digest selects the page. Over budget, the page being written drops its oldest records, so
eviction is roughly oldest first and never pauses the client. `EvictedKeys` lets a write tell a
forgotten read from a key that was never read.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from hashlib import blake2b
from typing import Any

from dynamo.client.causality.evicted_keys import BYTES_PER_KEY, EvictedKeys
from dynamo.client.options import CONTEXT_BYTES_DEFAULT

PAGE_BYTES = 4096  # on average, when the budget is used up
PAGE_OVERHEAD = 128  # the bytes object and its dictionary entry
EVICTED_KEYS_DEFAULT = 10_000_000  # remembered with the default budget
EVICTED_KEYS_SHARE = EVICTED_KEYS_DEFAULT * BYTES_PER_KEY / CONTEXT_BYTES_DEFAULT
_DIGEST, _LENGTH = 12, 3
_HEAD = _DIGEST + _LENGTH


class Archive:
    """Maps a caller's number and a full key to bytes. One client's threads share it."""

    __slots__ = (
        "_evicted",
        "_lock",
        "_page_count",
        "_pages",
        "_room",
        "_used",
        "budget",
        "has_evicted",
        "in_use",
    )

    def __init__(self, lock: AbstractContextManager[Any]) -> None:
        self._lock = lock
        self._pages: dict[int, bytes] = {}
        self._used = 0
        self.in_use = False  # lets callers skip lookups, since most clients never archive anything
        self.has_evicted = False
        self.set_budget(CONTEXT_BYTES_DEFAULT)

    def set_budget(self, budget: int) -> None:
        """Set the size limit in bytes. The first record fixes the layout, and so the limit."""
        if not self._pages:
            self.budget = budget
            self._page_count = max(budget // PAGE_BYTES, 1)
            evicted_bytes = int(budget * EVICTED_KEYS_SHARE)
            self._evicted = EvictedKeys(evicted_bytes)
            self._room = budget - evicted_bytes - self._page_count * PAGE_OVERHEAD

    def get(self, caller: int, key: bytes) -> bytes:
        """Return the stored data, or b"" if there is none."""
        if not self._pages:
            return b""
        digest = _digest(caller, key)
        page = self._pages.get(self._page_of(digest), b"")
        start = page.find(digest)
        return b"" if start < 0 else page[start + _HEAD : _end(page, start)]

    def put(self, caller: int, key: bytes, data: bytes) -> None:
        """Store `data` as the newest record. Empty data removes the record."""
        if not data and not self._pages:
            return
        digest = _digest(caller, key)
        number = self._page_of(digest)
        with self._lock:
            self.in_use = True
            page = self._pages.get(number, b"")
            before, start = len(page), page.find(digest)
            if start >= 0:
                page = page[:start] + page[_end(page, start) :]
            if data:
                page += digest + len(data).to_bytes(_LENGTH, "big") + data
            while page and self._used - before + len(page) > self._room:
                self.has_evicted = True
                self._evicted.add(page[:_DIGEST])
                page = page[_end(page, 0) :]
            self._used += len(page) - before
            self._pages[number] = page

    def was_evicted(self, caller: int, key: bytes) -> bool:
        """Whether a record is among those that were evicted last."""
        return self.has_evicted and _digest(caller, key) in self._evicted

    def _page_of(self, digest: bytes) -> int:
        return int.from_bytes(digest, "big") % self._page_count


def _digest(caller: int, key: bytes) -> bytes:
    return blake2b(caller.to_bytes(8, "big") + key, digest_size=_DIGEST).digest()


def _end(page: bytes, start: int) -> int:
    """The offset just past the record at `start`."""
    return start + _HEAD + int.from_bytes(page[start + _DIGEST : start + _HEAD], "big")
