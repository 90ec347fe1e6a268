"""Samples the use of a node's disk, and reports what fills it and how soon (`forecast`)."""

from __future__ import annotations

import shutil
import time
from collections import deque
from collections.abc import Callable
from hashlib import blake2b
from pathlib import Path

from dynamo.core.base import reports
from dynamo.core.node import Node
from dynamo.server.disk.forecast import DiskHistory, Sample
from dynamo.server.disk.reclaim import StoreFiles
from dynamo.server.snapshots.space import disk_id
from dynamo.storage.disk_store import DiskStore
from dynamo.storage.engines import SQLITE
from dynamo.storage.space_policy import default_reserve

SAMPLE_MS = 500
ROOMS_KEPT = 20
ROW_OVERHEAD_BYTES = 64  # a row's key and index entries
# RocksDB also rejects puts if its next flush and compaction job would not fit beside the reserve.
JOB_SHARE = 0.6  # of the reserve
# Listing the files of a large store is slow, so that is repeated only after the used space has
# changed by this share of the room.
RELIST_SHARE, RELIST_BYTES_MIN = 0.01, 256 << 10
# A full disk that regains this much room starts a new history, as its peak would hide a new rise.
RECOVERED_SHARE = 0.1


class DiskMonitor:
    """Follows the disk of a store. `compaction_error` returns why the last compaction failed."""

    def __init__(
        self, path: Path, store: object, node: Node, compaction_error: Callable[[], str]
    ) -> None:
        self._path = path
        self._store = store if isinstance(store, StoreFiles) else None
        self._job_share = 0 if getattr(store, "engine", "") == SQLITE else JOB_SHARE
        self._node = node
        self._compaction_error = compaction_error
        self._history = DiskHistory()
        self._was_full = False
        self._due_ms = 0
        self._sample: Sample | None = None
        self._size = self._free = self._room = 0
        self._rooms = deque[tuple[int, int]](maxlen=ROOMS_KEPT)  # each with the sample's level
        self._used_when_listed = 0
        self._others = deque[int](maxlen=2)
        self._overhead = 0  # of the store's files over its contents, when it could last compact
        self._error = ""
        self._file_system = ""

    def poll(self, now_ms: int) -> None:
        """Take a sample if one is due. Call this between steps."""
        if now_ms < self._due_ms or (store := self._store) is None:
            return
        self._due_ms = now_ms + SAMPLE_MS
        try:
            self._sample = self._measure(store, now_ms)
        except OSError:  # the store reports that its directory is missing
            self._sample = None
            return
        self._room = self._lasting_room(self._sample)
        if not self._room:
            self._was_full = True
        elif self._was_full and self._room > RECOVERED_SHARE * self._size:
            self._was_full, self._history = False, DiskHistory()
        self._history.add(self._sample)

    def _measure(self, store: StoreFiles, now_ms: int) -> Sample:
        self._size, used, self._free = shutil.disk_usage(self._path)
        if not self._file_system:
            self._file_system = blake2b(disk_id(self._path).encode(), digest_size=8).hexdigest()
        other = self._other_bytes(store, used)
        files, replica = used - other, self._node.replica
        data = replica.net_bytes + ROW_OVERHEAD_BYTES * replica.keys
        hints = sum(self._node.hints.sizes().values())
        error = self._compaction_error()
        self._error = error if error and store.compactions_paused() else ""
        if not self._error:
            self._overhead = files - data - hints
        obsolete = files - data - hints - self._overhead
        return Sample(now_ms, files, other, data, hints, obsolete, replica.keys)

    def _other_bytes(self, store: StoreFiles, used: int) -> int:
        """Return the size of the files outside the store.

        A file that the store is just deleting would count, so this is the lower of two listings.
        """
        tolerance = max(RELIST_BYTES_MIN, self._room * RELIST_SHARE)
        is_settled = self._others and max(self._others) - min(self._others) <= tolerance
        if not is_settled or abs(used - self._used_when_listed) > tolerance:
            self._used_when_listed = used
            self._others.append(used - store.disk_bytes())
        return min(self._others)

    def _lasting_room(self, sample: Sample) -> int:
        """Return the room that is left, apart from what a compaction has taken for a moment."""
        reserve = int(default_reserve(self._size) * (1 + self._job_share))
        self._rooms.append((self._free - reserve, sample.level))
        return max(0, *(room - max(0, sample.level - level) for room, level in self._rooms))

    def report(self) -> reports.Disk | None:
        """Describe the disk as of the last sample. None for a store without files."""
        if (sample := self._sample) is None:
            return None
        data = max(0, sample.store - sample.hints - sample.obsolete)
        forecast = self._history.forecast(self._room)
        return {
            "size_bytes": self._size,
            "free_bytes": self._free,
            "room_bytes": self._room,
            "used": _by_kind(sample._replace(data=data)),
            "full_in_ms": forecast.full_in_ms if forecast else None,
            "growth": _by_kind(forecast.growth) if forecast else None,
            "growth_ms": forecast.growth.ms if forecast else None,
            "compaction_error": self._error,
            "writes_paused": self._node.turn.is_paused,
            "file_system": self._file_system,
            "lost_log": self._lost_log(),
        }

    def _lost_log(self) -> reports.LostLog | None:
        lost = self._store.lost_log if isinstance(self._store, DiskStore) else None
        if lost is None:
            return None
        ago_ms = int(1000 * (time.monotonic() - lost.found_s))
        return {"what": str(lost), "state": lost.state, "ago_ms": ago_ms}


def _by_kind(sample: Sample) -> reports.DiskUse:
    """Divide the bytes of the store's files in proportion to their contents."""
    data, hints, obsolete = (max(0, size) for size in (sample.data, sample.hints, sample.obsolete))
    scale = max(0, sample.store) / max(1, data + hints + obsolete)
    return {
        "data_bytes": round(data * scale),
        "hint_bytes": round(hints * scale),
        "obsolete_bytes": round(obsolete * scale),
        "other_bytes": max(0, sample.other),
        "keys": max(0, sample.rows),
    }
