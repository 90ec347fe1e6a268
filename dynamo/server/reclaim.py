"""Decides when to compact the store, so that disk space returns after deletes and expiry.

While writes continue, RocksDB's own compactions bound the obsolete data, and SQLite reuses its free
pages. This module covers a data set that shrinks: it compacts once the stored bytes or rows are
well below their peak since the previous compaction. The row count also covers partitions that moved
to another node, and tombstones from before a restart.

On a nearly full disk, the store pauses RocksDB's own compactions. This module then also compacts
when the files grow faster than the data, because overwrites leave obsolete data too.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import NamedTuple, Protocol, runtime_checkable

from dynamo.core.base import reports

log = logging.getLogger("dynamo.server")

SAMPLE_MS = 50  # short, so that the peak of a burst is not missed
CHECK_MS = 1_000
OBSOLETE_SHARE = 0.25  # of the size on disk
OBSOLETE_BYTES_MIN = 4 << 20
# The pause after a compaction, as a multiple of its duration.
PAUSE_FACTOR = 4


class Job(Protocol):
    error: str

    @property
    def running(self) -> bool: ...

    def advance(self) -> None: ...


@runtime_checkable
class Compactable(Protocol):
    """A store that keeps its data on disk."""

    def disk_bytes(self) -> int: ...

    def has_free_space(self) -> bool: ...

    def compactions_paused(self) -> bool: ...

    def compact(self) -> Job: ...


class Volume(NamedTuple):
    """The amount of stored data. `size` is in bytes, relative to any fixed baseline."""

    size: int
    rows: int


class Reclaimer:
    """Starts compactions, automatically or on request, one at a time."""

    def __init__(self, store: object, volume: Callable[[], Volume]) -> None:
        self._store = store if isinstance(store, Compactable) else None
        self._volume = volume
        self._peak = volume()
        self._job: Job | None = None
        self._requested = False
        self._was_full = False
        self._sample_ms = self._check_ms = self._began_ms = self._resume_ms = 0
        self._bytes_before = 0
        # The size on disk beyond `Volume.size` after the previous compaction.
        self._overhead = self._store.disk_bytes() - self._peak.size if self._store else 0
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
        if self._job is not None:
            self._job.advance()
        volume = self._volume()
        self._peak = Volume(max(self._peak.size, volume.size), max(self._peak.rows, volume.rows))
        if now_ms < self._check_ms:
            return
        self._check_ms = now_ms + CHECK_MS
        if self._job is not None:
            if self._job.running:
                return
            self._finish(store, self._job.error, now_ms)
        urgent = self._requested or self._is_bloated(store, volume)
        if urgent or (now_ms >= self._resume_ms and self._is_due(store, volume)):
            self._requested = False
            self._peak, self._began_ms, self._bytes_before = volume, now_ms, store.disk_bytes()
            self._job = store.compact()

    def _is_bloated(self, store: Compactable, volume: Volume) -> bool:
        if not store.compactions_paused():
            return False
        size = store.disk_bytes()
        return size - volume.size - self._overhead >= max(OBSOLETE_BYTES_MIN, size * OBSOLETE_SHARE)

    def _is_due(self, store: Compactable, volume: Volume) -> bool:
        peak, full = self._peak, not store.has_free_space()
        was_full, self._was_full = self._was_full, full
        if full and (not was_full or volume != peak):
            return True
        if was_full and not full and self._error:  # there may be enough space now
            return True
        if volume == peak:
            return False
        size = store.disk_bytes()
        by_rows = size * (peak.rows - volume.rows) / max(peak.rows, 1)
        obsolete = max(peak.size - volume.size, by_rows)
        share = 0 if self._error else OBSOLETE_SHARE  # a failed compaction left its share behind
        return obsolete >= max(OBSOLETE_BYTES_MIN, size * share)

    def _finish(self, store: Compactable, error: str, now_ms: int) -> None:
        self._job, self._error = None, error
        self._finished += 1
        size = store.disk_bytes()
        self._overhead = size - self._volume().size
        self._resume_ms = now_ms + PAUSE_FACTOR * (now_ms - self._began_ms)
        if error:
            log.warning("compaction failed", extra={"data": {"why": error}})
        else:
            sizes = {"bytes_before": self._bytes_before, "bytes_after": size}
            log.info("compaction finished", extra={"data": sizes})
