"""How many rows a step may purge or release.

A step normally handles one page, and a smaller one while there are client requests. On a saturated
node, however, a step may store more rows than that. Each write of a deleted or expiring row
therefore allows `ROWS_PER_WRITE` more, so that a backlog shrinks at any write rate.
"""

from __future__ import annotations

from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.throttle import RepairThrottle
from dynamo.core.rows.expiry_index import SEEK_COST_ROWS
from dynamo.core.rows.replica import Replica

ROWS_PER_WRITE = 2
BUSY_DIVISOR = 4
BYTES_PER_ROW = 4 << 10  # reading this much costs as much as handling a row
STEP_ROWS_MAX = 2_048  # the most that writes can add to one step
IDLE_MS = 1_000  # a job that has paused this long had no backlog, so earlier writes are ignored


class Pace:
    """The budget of one job, in rows."""

    def __init__(self, context: NodeContext) -> None:
        self._page_rows = context.config.exchange_rows
        self._throttle = context.component(RepairThrottle)
        self._index = context.component(Replica).expiry_index
        self._added = 0  # the index entries that `_owed` accounts for
        self._began_ms = -IDLE_MS
        self._owed = 0  # rows to handle because of writes
        self._left = 0  # rows that this step may handle in any case

    def begin_step(self, now_ms: int) -> int:
        """Renew the budget, and return the number of rows in a page."""
        owed = max(0, self._owed) + ROWS_PER_WRITE * (self._index.added - self._added)
        is_active = now_ms - self._began_ms < IDLE_MS
        self._owed = min(owed, STEP_ROWS_MAX) if is_active else 0
        self._added, self._began_ms = self._index.added, now_ms
        divisor = BUSY_DIVISOR if self._throttle.is_busy(now_ms) else 1
        self._left = max(1, self._page_rows // divisor)
        return self._left

    def end_step(self) -> None:
        """Do not count the job's own changes as writes."""
        self._added = self._index.added

    def spend_seek(self) -> None:
        """Record that the index has been searched."""
        self._left -= SEEK_COST_ROWS

    def spend_row(self, size: int) -> None:
        """Record that a row of this size has been handled."""
        self._left -= 1 + size // BYTES_PER_ROW
        self._owed -= 1

    @property
    def has_time(self) -> bool:
        """Whether this step has handled less than a page."""
        return self._left > 0

    @property
    def is_behind(self) -> bool:
        """Whether the writes are ahead by a page or more, and this step may catch up."""
        return self._owed >= self._page_rows and self._left > -STEP_ROWS_MAX
