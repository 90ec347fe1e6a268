"""Decides when to compact the store, so that disk space returns after deletes and expiry.

While writes continue, RocksDB's own compactions bound the obsolete data, and SQLite reuses its free
pages. This module covers data that shrinks. It compacts once the obsolete bytes (see `obsolete`)
are a large share of what the compaction must read, so the work is proportional to the space that it
returns. On a full disk, any obsolete bytes are worth a compaction.

Deletes need space until they have been compacted. If they use up much of the reserve, the event
loop therefore gives most of its time to the compaction, which slows them down.

If RocksDB's own compactions do not fit on the disk, the store pauses them. This module then also
compacts when the files grow faster than the data, because overwrites leave obsolete data too.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Protocol, runtime_checkable

from dynamo.core.base import reports
from dynamo.core.base.spaces import OBJECTS
from dynamo.storage.obsolete import ObsoleteBytes

log = logging.getLogger("dynamo.server")

SAMPLE_MS = 50  # short, so that the peak of a burst is not missed
CHECK_MS = 1_000
OBSOLETE_SHARE = 0.25  # of the data that a compaction reads
OBSOLETE_BYTES_MIN = 4 << 20
# The pause after a compaction, as a multiple of its duration.
PAUSE_FACTOR = 4
URGENT_SHARE, URGENT_SHARE_IF_FULL = 0.4, 0.01  # obsolete bytes that end the pause
CATCH_UP_S = 0.4  # the longest wait for a compaction after each sample with writes


class Job(Protocol):
    error: str

    @property
    def running(self) -> bool: ...

    def advance(self) -> None: ...


@runtime_checkable
class StoreFiles(Protocol):
    """A store that keeps its data on disk."""

    def disk_bytes(self) -> int: ...

    def compactions_paused(self) -> bool: ...


@runtime_checkable
class Compactable(StoreFiles, Protocol):
    """The operations with which such a store returns space."""

    obsolete: ObsoleteBytes

    def record_object_growth(self, size: int) -> None: ...

    def is_reserve_low(self) -> bool: ...

    def catch_up(self, timeout_s: float) -> None: ...

    def has_free_space(self) -> bool: ...

    def directory_error(self) -> str: ...

    def compaction_bytes(self, space: int | None) -> int: ...

    def compact(self, space: int | None = None, erase: bool = False) -> Job:
        """With `erase`, no file keeps any part of a deleted value afterwards."""


class Reclaimer:
    """Starts compactions, automatically or on request, one at a time."""

    def __init__(self, store: object, object_bytes: Callable[[], int]) -> None:
        """`object_bytes` returns the size of the object rows, relative to any fixed baseline."""
        self._store = store if isinstance(store, Compactable) else None
        self._object_bytes = object_bytes
        self._sampled_object_bytes = self._sampled_net_bytes = 0
        self._job: Job | None = None
        self._requested = False
        self._was_full = self._should_retry = self._erases = False
        self._sample_ms = self._check_ms = self._began_ms = self._resume_ms = 0
        self._bytes_before = 0
        # The size on disk beyond the data after the previous compaction.
        self._overhead = _overhead(self._store) if self._store else 0
        self._left_bytes = 0  # the obsolete bytes that a failed compaction left behind
        self._finished = 0
        self._error = ""

    def request(self) -> reports.Compaction:
        """Schedule a compaction. It follows a running one, which may miss recent deletes."""
        self._requested = self._store is not None
        self._check_ms = 0
        return self.report()

    def report(self) -> reports.Compaction:
        return {
            "running": self._requested or self._job is not None,
            "finished": self._finished,
            "disk_bytes": self._store.disk_bytes() if self._store is not None else None,
            "error": self._error,
        }

    def error(self) -> str:
        """Why the last compaction failed, or "". Unlike `report`, this lists no files."""
        return self._error

    def wait_ms(self, now_ms: int) -> int | None:
        """How long the event loop may wait before `poll` has to advance a running compaction."""
        return None if self._job is None else max(0, self._sample_ms - now_ms)

    def poll(self, now_ms: int) -> None:
        """Start or finish a compaction if it is due. Call this between steps."""
        if now_ms < self._sample_ms or (store := self._store) is None:
            return
        self._sample_ms = now_ms + SAMPLE_MS
        if store.directory_error():  # a compaction could write into a directory being restored
            return
        is_critical = False
        if self._sample(store):
            is_critical = store.is_reserve_low()
            store.catch_up(CATCH_UP_S)
        if self._job is not None:
            self._job.advance()
        if now_ms < self._check_ms and not is_critical:
            return
        self._check_ms = now_ms + CHECK_MS
        if self._job is not None:
            if self._job.running:
                return
            self._finish(store, self._job.error, now_ms)
        if self._requested or self._is_bloated(store):
            self._start(store, None, now_ms)
        elif due := self._due_spaces(store, now_ms, is_critical):
            self._start(store, due[0], now_ms)

    def _sample(self, store: Compactable) -> bool:
        """Update the store's obsolete bytes, and return whether the size of its data changed."""
        object_bytes, net_bytes = self._object_bytes(), self._sampled_net_bytes
        store.record_object_growth(object_bytes - self._sampled_object_bytes)
        self._sampled_object_bytes, self._sampled_net_bytes = object_bytes, store.obsolete.net_bytes
        return self._sampled_net_bytes != net_bytes

    def _is_bloated(self, store: Compactable) -> bool:
        if not store.compactions_paused():
            return False
        growth = _overhead(store) - self._overhead
        return growth >= max(OBSOLETE_BYTES_MIN, store.disk_bytes() * OBSOLETE_SHARE)

    def _due_spaces(self, store: Compactable, now_ms: int, is_critical: bool) -> list[int | None]:
        """Return the spaces that are worth a compaction. None stands for the whole store."""
        self._left_bytes = min(self._left_bytes, store.obsolete.total)
        new_bytes, full = store.obsolete.total - self._left_bytes, not store.has_free_space()
        if now_ms < self._resume_ms:
            share = URGENT_SHARE_IF_FULL if full else URGENT_SHARE
            is_urgent = new_bytes >= max(1, store.compaction_bytes(None) * share)
            if not is_urgent and (self._error or not is_critical):
                return []
        was_full, self._was_full = self._was_full, full
        if self._should_retry or (full and (not was_full or new_bytes)):
            return [None]
        if was_full and not full and self._error:  # there may be enough space now
            return [None]
        if new_bytes < OBSOLETE_BYTES_MIN:
            return []
        # The indexes shrink with the objects, so those stand for the whole store.
        obsolete = {None if x == OBJECTS else x: n for x, n in store.obsolete.by_space.items()}
        return [
            space
            for space, size in obsolete.items()
            if size >= OBSOLETE_BYTES_MIN and size >= store.compaction_bytes(space) * OBSOLETE_SHARE
        ]

    def _start(self, store: Compactable, space: int | None, now_ms: int) -> None:
        # The caller that waits for a request may see only the result of its retry.
        self._erases = self._requested or (self._erases and self._should_retry)
        self._requested = False
        self._began_ms, self._bytes_before = now_ms, store.disk_bytes()
        self._left_bytes = store.obsolete.total
        store.obsolete.begin_compaction(space)
        self._job = store.compact(space, self._erases)

    def _finish(self, store: Compactable, error: str, now_ms: int) -> None:
        self._job, self._error = None, error
        # Retry once, because a job of RocksDB's own may have used the free space only briefly.
        self._should_retry = bool(error) and not self._should_retry
        self._finished += 1
        store.obsolete.end_compaction(failed=bool(error))
        self._left_bytes = self._left_bytes if error else 0
        self._overhead = _overhead(store)
        self._resume_ms = now_ms + PAUSE_FACTOR * (now_ms - self._began_ms)
        if error:
            log.warning("compaction failed", extra={"data": {"why": error}})
        else:
            sizes = {"bytes_before": self._bytes_before, "bytes_after": store.disk_bytes()}
            log.info("compaction finished", extra={"data": sizes})


def _overhead(store: Compactable) -> int:
    return store.disk_bytes() - store.obsolete.net_bytes
