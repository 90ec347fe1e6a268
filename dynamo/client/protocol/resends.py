"""Limits the retries of requests that have timed out, but may only be queued on the client's link.

Such a retry sends a second copy of the value over the same link. If every call did that, a link
that is over a third full would never drain its queue. At first, a full link looks like a slow or
hung node. The difference is that asking another node does not help:

  * Retries are free until one of them times out as well. That empties the budget.
  * The calls that were in flight when that retry was sent may still be retried, so any number of
    them can fail over from two nodes. For later calls, ten that do not time out earn one retry.
  * Retries are free again when the budget is full, or when no attempt has timed out for the length
    of a call's timeout.
  * A request to a node that has stopped responding needs no token while there is a node left that
    has not. Later calls avoid the silent node, so that repeats only the requests in flight.
"""

from __future__ import annotations

from dynamo.client.protocol.budget import RESENDS, Budget
from dynamo.client.protocol.op import Op

RETRY_SHARE = 3  # a first attempt usually times out after this part of the timeout


class ResendBudget:
    """Decides whether a request that may still be queued is sent again."""

    def __init__(self) -> None:
        self._budget = Budget(*RESENDS)
        self._timeouts = 0
        self._timed_out_ms = 0  # the time of the latest
        self._exempt_ms = 0  # calls that have started by then need no token

    def spend(self, now_ms: int, op: Op, calls: int) -> bool:
        """Record a timeout, and return whether to retry. `calls` counts all calls so far."""
        budget, timeout_ms = self._budget, op.deadline_ms - op.started_ms
        if now_ms - self._timed_out_ms > timeout_ms:
            budget.refill(budget.owed)
        self._timeouts += 1
        self._timed_out_ms = now_ms
        budget.asked = calls - self._timeouts
        if not budget.allows() or budget.owed:
            return op.started_ms <= self._exempt_ms or budget.spend()
        if op.open[-1].sent_ms > op.open[0].sent_ms:  # a retry or a hedged read has timed out
            budget.owed = RESENDS[1]
            self._exempt_ms = max(op.open[-1].sent_ms, op.started_ms + timeout_ms // RETRY_SHARE)
        return True
