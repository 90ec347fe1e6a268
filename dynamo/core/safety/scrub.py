"""Reads all data periodically to find corruption while other replicas are intact.

Rows and hints are read in key order, in slices of up to SLICE_ROWS or SLICE_BYTES. A corrupt record
is quarantined, as on any read. It is treated as unknown rather than absent, and its partition does
not count in reads until anti-entropy has run. Each partition's Merkle tree is then verified against
its rows, and so is its expiry index (see `tree_rebuild` and `expiry_rebuild`).

A pass takes `scrub_ms`, or less with fewer than SLICES_MIN rows. Slices are at least SLICE_MS
apart, except after `hurry`. The position is saved once per partition, so a node that restarts daily
still completes a pass. An embedded node, which may run for only one slice, saves it after each.

Cost: 2 us per cached 1 kB row. A million rows per week is 1.7 rows per second.

Sources: riak_kv's active anti-entropy and bitcask's CRCs.
"""

from __future__ import annotations

from dynamo.core.base import reports
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.read_ahead import ReadAhead
from dynamo.core.base.spaces import HINTS, META, OBJECTS
from dynamo.core.base.storage_keys import partition_prefix_of
from dynamo.core.hints.hints import Hints
from dynamo.core.rows.replica import Replica
from dynamo.core.values.records import intact

SLICE_ROWS = 128
SLICE_BYTES = 1 << 20
SLICE_MS = 20
SLICES_MIN = 100  # minimum slices per pass; the pace is recomputed after each

_POSITION_KEY = b"scrub"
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
        rows = self._read_ahead.rows("scrub", _SPACES[self._space], [(self._at, None)], rows)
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
        """Read up to `rows_max` rows, quarantine the corrupt ones and return the number read."""
        rows = size = 0
        corrupt: list[bytes] = []
        partition = partition_prefix_of(self._at)
        for storage_key, record in self._store.scan(_SPACES[self._space], self._at, None, rows_max):
            if partition_prefix_of(storage_key) != partition:
                self._end_partition(partition)
                partition = partition_prefix_of(storage_key)
            rows += 1
            size += len(record)
            if not intact(storage_key, record):
                corrupt.append(storage_key)
            self._at = storage_key + b"\0"
            if size >= SLICE_BYTES:
                break
        for storage_key in corrupt:
            self._quarantine(storage_key)
        self.rows += rows
        self.stats["rows_scrubbed"] += rows
        if rows < rows_max and size < SLICE_BYTES:
            self._end_partition(partition)
            self._end_space()
        return rows

    def _quarantine(self, storage_key: bytes) -> None:
        self.stats["rot_scrubbed"] += 1
        if _SPACES[self._space] == OBJECTS:
            self._replica.record(storage_key)
        else:
            self._hints.row(storage_key)

    def _end_partition(self, partition: bytes) -> None:
        if partition and _SPACES[self._space] == OBJECTS:
            number = int.from_bytes(partition, "big")
            self._replica.trees.start_rebuild(number)
            self._replica.expiry_index.schedule_check(number)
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
