"""Reads all data periodically to find corruption while other replicas are intact.

Rows and hints are read in key order, in slices of up to SLICE_ROWS or SLICE_BYTES. A corrupt record
is quarantined, as on any read. It is treated as unknown rather than absent, and its partition does
not count in reads until anti-entropy has run. The same read of each row verifies its partition's
Merkle tree and expiry index (see `tree_rebuild` and `expiry_rebuild`).

A pass takes `scrub_ms`, or less with fewer than SLICES_MIN rows. Slices are at least SLICE_MS
apart, except after `hurry`. The position is saved once per partition, so a node that restarts daily
still completes a pass. An embedded node, which may run for only one slice, saves it after each.

Cost: 10 to 20 us per cached row. A million rows per week is 1.7 rows per second.

Sources: riak_kv's active anti-entropy and bitcask's CRCs.
"""

from __future__ import annotations

from dynamo.core.base import reports
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.read_ahead import ReadAhead
from dynamo.core.base.spaces import HINTS, META, OBJECTS
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.base.store import Row
from dynamo.core.cluster.ring import partition_range
from dynamo.core.hints.hints import Hints
from dynamo.core.rows.expiry_index import entry_of_row
from dynamo.core.rows.expiry_rebuild import ExpiryRebuilder
from dynamo.core.rows.replica import Replica
from dynamo.core.rows.tree_rebuild import TreeRebuilder, take_rows
from dynamo.core.values.records import intact

SLICE_ROWS = 128
SLICE_BYTES = 1 << 20
SLICE_MS = 20
SLICES_MIN = 100  # minimum slices per pass; the pace is recomputed after each

_POSITION_KEY = b"scrub"
_PARTITION_BYTES = 2
_SPACES = (OBJECTS, HINTS)


class Scrub:
    """The position and schedule of the current scrub pass."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._store = context.store
        self.stats = context.stats
        self._replica = context.component(Replica)
        self._read_ahead = context.component(ReadAhead)
        self._hints = context.component(Hints)
        self._tree_rebuilder = context.component(TreeRebuilder)
        self._expiry_rebuilder = context.component(ExpiryRebuilder)
        position = context.store.get(META, _POSITION_KEY) or b"\0"
        self._space, self._at = position[0], position[1:]
        self._now_ms = context.started_ms
        self._due_ms = context.started_ms + SLICE_MS
        self._passed_ms = -1  # when the last pass since startup ended, or -1
        self._hurried = 0  # passes still to finish at full speed
        self.rows = 0  # rows read in this pass since startup
        self.paused = False
        self._may_run_briefly = bool(context.cold_start)

    def hurry(self) -> None:
        """Scrub all rows as fast as possible."""
        # A pass in progress has already gone past some rows, so a second one is needed.
        self._hurried = 2 if self._at or self._space != OBJECTS else 1
        self._due_ms = min(self._due_ms, self._now_ms + SLICE_MS)

    @property
    def hurried(self) -> bool:
        """Whether the scrub requested by `hurry` is still in progress."""
        return self._hurried > 0

    def read_all(self) -> None:
        """Scrub all rows synchronously. Used by the simulator."""
        self.hurry()
        while self._hurried:
            self._slice(SLICE_ROWS)

    def run(self, now_ms: int) -> None:
        """Read the next slice if it is due."""
        self._now_ms = now_ms
        if now_ms < self._due_ms or self.paused:
            return
        total = self._replica.keys + sum(self._hints.counts().values())
        rows = SLICE_ROWS if self._hurried else max(1, min(SLICE_ROWS, total // SLICES_MIN))
        space = _SPACES[self._space]
        entries = entry_of_row if space == OBJECTS else None
        rows = self._read_ahead.rows("scrub", space, [(self._at, None)], rows, referenced=entries)
        if not rows:
            return
        if self._hurried:
            self._slice(rows)
            self._due_ms = now_ms + SLICE_MS
            return
        rows = self._slice(rows)
        if self._may_run_briefly:
            self._save_position()
        pause_ms = self._config.scrub_ms * max(rows, 1) // max(total, SLICES_MIN)
        self._due_ms = now_ms + max(SLICE_MS, pause_ms)

    def _slice(self, rows_max: int) -> int:
        """Read and verify up to `rows_max` rows, and return the number read."""
        space = _SPACES[self._space]
        rows, size = take_rows(self._store.scan(space, self._at, None, rows_max), SLICE_BYTES)
        is_last = len(rows) < rows_max and size < SLICE_BYTES
        corrupt = [storage_key for storage_key, record in rows if not intact(storage_key, record)]
        for storage_key in corrupt:  # first, so that no tree is completed with a corrupt row
            self._quarantine(storage_key)
        if space == OBJECTS:
            self._verify_partitions(rows, is_last)
        self.rows += len(rows)
        self.stats["rows_scrubbed"] += len(rows)
        if is_last:
            self._end_space()
        else:
            self._at = rows[-1][0] + b"\0"
        return len(rows)

    def _quarantine(self, storage_key: bytes) -> None:
        self.stats["rot_scrubbed"] += 1
        if _SPACES[self._space] == OBJECTS:
            self._replica.record(storage_key)
        else:
            self._hints.row(storage_key)

    def _verify_partitions(self, rows: list[Row], is_last: bool) -> None:
        """Pass the rows to the trees and the expiry index, and finish the partitions that end."""
        # A position that is longer than a partition's prefix follows one of its rows.
        begun = partition_of_storage_key(self._at) if len(self._at) > _PARTITION_BYTES else None
        by_partition: dict[int, list[Row]] = {} if begun is None else {begun: []}
        for row in rows:
            by_partition.setdefault(partition_of_storage_key(row[0]), []).append(row)
        for partition, its_rows in by_partition.items():
            is_first = partition != begun
            is_finished = is_last or partition != partition_of_storage_key(rows[-1][0])
            self._tree_rebuilder.verify(partition, its_rows, is_first, is_finished)
            self._expiry_rebuilder.verify(partition, its_rows, is_first, is_finished)
            if is_finished:
                self._at = partition_range(partition)[1]
                self._save_position()

    def _save_position(self) -> None:
        self._store.put(META, _POSITION_KEY, bytes([self._space]) + self._at)

    def _end_space(self) -> None:
        self._at = b""
        self._space = (self._space + 1) % len(_SPACES)
        self._save_position()
        if not self._space:
            self.stats["scrubs"] += 1
            self._passed_ms = self._now_ms
            self._hurried = max(0, self._hurried - 1)
            self.rows = 0

    def next_due_ms(self) -> int | None:
        """Return when `run` is next due, or None while paused."""
        return None if self.paused else self._due_ms

    def report(self) -> reports.Scrub:
        """Report scrub progress."""
        return {
            "rows": self.rows,
            "read": self.stats["rows_scrubbed"],
            "hurried": self.hurried,
            "paused": self.paused,
            "pass_ms": self._config.scrub_ms,
            "ago_ms": self._now_ms - self._passed_ms if self._passed_ms >= 0 else -1,
            "passes": self.stats["scrubs"],
            "found": self.stats["rot_scrubbed"],
        }
