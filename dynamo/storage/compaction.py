"""A full compaction of a RocksDB database, in a background thread.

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

from dynamo.storage.database import (
    COMPACTION_BYTES_MAX,
    MEMTABLE_BYTES,
    can_compact,
    disk_bytes,
    log_bytes,
)

SPARE_BYTES = 1 << 20  # for the manifest, the logs and concurrent deletes
ROW_OVERHEAD_BYTES = 16
_ROWS_PER_PAUSE = 256


def stored_bytes(database: Rdict) -> tuple[int, int]:
    """Return the size of the tables in use, and of the memtables that have yet to be flushed."""
    return (
        database.property_int_value("rocksdb.live-sst-files-size") or 0,
        database.property_int_value("rocksdb.cur-size-all-mem-tables") or 0,
    )


def pending_bytes(database: Rdict, path: Path, tables: int, unflushed: int) -> int:
    """Return how much more the next flush and a running compaction may write as tables.

    `tables` and `unflushed` are the result of `stored_bytes`.
    """
    pending = min(unflushed, MEMTABLE_BYTES)
    if database.property_int_value("rocksdb.num-running-compactions"):
        written = disk_bytes(path) - log_bytes(path) - tables
        pending += max(0, min(tables, COMPACTION_BYTES_MAX) - written)
    return pending


class Compaction:
    """One compaction, started on construction. If it fails, `error` says why.

    While it runs, the database can grow to `size_max` without taking the space for its output.
    """

    def __init__(self, database: Rdict, path: Path) -> None:
        self.error = ""
        self.size_max: int | None = None
        self._database = database
        self._path = path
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
            if not can_compact(disk_bytes(self._path), free):
                if (left := self._space_left(free - SPARE_BYTES)) < 0:
                    self.error = (
                        f"the remaining data does not fit into the {free >> 20} MiB of free disk "
                        "space: delete more keys, or free other space on the disk"
                    )
                    return
                self.size_max = size + left
            options = CompactOptions()
            options.set_exclusive_manual_compaction(False)
            options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
            errors = self._errors()
            self._database.compact_range(None, None, options)
            if self._cancelled or self._errors() > errors:  # the call itself reports nothing
                self.error = f"RocksDB did not complete it; see {self._path / 'LOG'}"
        except Exception as error:
            self.error = str(error)
        finally:
            self.size_max = None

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
