"""A compaction of a RocksDB database or of a key range, in a background thread.

RocksDB compacts in response to the volume of writes. Deletes are small, so without a manual
compaction the values they replace can stay on disk indefinitely.

A compaction writes its output before it deletes its input, and running out of space would stop the
node. It therefore starts only if the output is known to fit, and keeps puts out of that space.
"""

from __future__ import annotations

import shutil
import time
from pathlib import Path
from threading import Thread

from rocksdict import BottommostLevelCompaction, CompactOptions, Rdict, ReadOptions

from dynamo.storage.database import can_compact
from dynamo.storage.levels import Levels

SPARE_BYTES = 1 << 20  # for the manifest, the logs and concurrent deletes
ROW_OVERHEAD_BYTES = 16
SLICE_SHARE = 0.25  # of the free space
_ROWS_PER_PAUSE = 256


def stored_bytes(database: Rdict) -> tuple[int, int]:
    """Return the size of the tables in use, and of the memtables that have yet to be flushed."""
    return (
        database.property_int_value("rocksdb.live-sst-files-size") or 0,
        database.property_int_value("rocksdb.cur-size-all-mem-tables") or 0,
    )


class Compaction:
    """One compaction, started on construction. If it fails, `error` says why.

    `job_bytes` is the input of its largest job. If that may not fit, but all live rows do, the
    database can grow to `size_max` without taking the space for them.
    """

    def __init__(
        self, database: Rdict, path: Path, job_bytes: int, keys: tuple[bytes, bytes] | None = None
    ) -> None:
        self.error = ""
        self.size_max: int | None = None
        self._database = database
        self._path = path
        self._job_bytes = job_bytes
        self._keys = keys or (b"", b"\xff")
        self._cancelled = False
        self._thread = Thread(target=self._run, name="compaction", daemon=True)
        self._thread.start()

    @property
    def running(self) -> bool:
        return self._thread.is_alive()

    def advance(self) -> None:
        """Do nothing: the thread does the work."""

    def cancel(self) -> None:
        """Stop the compaction and wait for its thread. The database must be closed afterwards."""
        if self.running:
            self._cancelled = True
            self._database.cancel_all_background(False)
            self._thread.join()

    def _run(self) -> None:
        try:
            size, free = sum(stored_bytes(self._database)), shutil.disk_usage(self._path).free
            if not can_compact(self._job_bytes, free):
                if (left := self._space_left(free - SPARE_BYTES)) < 0:
                    self.error = (
                        f"the remaining data does not fit into the {free >> 20} MiB of free disk "
                        "space: delete more keys, or free other space on the disk"
                    )
                    return
                self.size_max = size + left
            if not self._compact_slices():
                self.error = f"RocksDB did not complete it; see {self._path / 'LOG'}"
        except Exception as error:
            self.error = str(error)
        finally:
            self.size_max = None

    def _compact_slices(self) -> bool:
        """Compact the range in slices that fit into the free space. Return whether all succeeded.

        RocksDB's own limit on a job ignores the tables that lie between two of its input tables.
        """
        options = CompactOptions()
        options.set_exclusive_manual_compaction(False)
        # A table at the last level has obsolete rows only if a table above it overlaps.
        options.set_bottommost_level_compaction(BottommostLevelCompaction.skip())
        (start, end), errors = self._keys, self._errors()
        while start < end:
            size = int(shutil.disk_usage(self._path).free * SLICE_SHARE)
            slice_end = Levels(self._database).slice_end(start, end, size)
            self._database.compact_range(start, slice_end, options)
            if self._cancelled or self._errors() > errors:  # the call itself reports nothing
                return False
            start = slice_end
        return True

    def _errors(self) -> int:
        return self._database.property_int_value("rocksdb.background-errors") or 0

    def _space_left(self, room: int) -> int:
        """Subtract the size of the live rows from `room`, stopping once it is negative."""
        options = ReadOptions()
        options.fill_cache(False)  # type: ignore[call-arg]  # the stub omits the argument
        rows = self._database.iter(options)
        rows.seek_to_first()
        count = 0
        while rows.valid() and room >= 0 and not self._cancelled:
            room -= len(rows.key()) + len(rows.value()) + ROW_OVERHEAD_BYTES
            rows.next()
            count += 1
            if count % _ROWS_PER_PAUSE == 0:
                time.sleep(0.001)  # yield the GIL to the event loop
        rows.status()
        return room
