"""Limits the retries of requests that have timed out, but may only be queued on the client's link.

Such a retry sends a second copy of the value over the same link. If every call did that, a link
that is over a third full would never drain its queue. At first, a full link looks like a hung node,
because nodes do not respond to requests that have expired on the way. The difference is that later
calls avoid a hung node, and no longer time out:

  * Ten calls that do not time out earn one retry.
  * When the budget runs out, the calls that are then in flight may all be retried, so any number of
    them can fail over. That happens again only after the budget has been full.
  * The budget is full again once no attempt has timed out for the length of a call's timeout.
"""

from __future__ import annotations

from dynamo.client.protocol.budget import RESENDS, Budget
from dynamo.client.protocol.op import Op


class ResendBudget:
    """Decides whether a request that may still be queued is sent again."""

    def __init__(self) -> None:
        self._budget = Budget(*RESENDS)
        self._timeouts = 0
        self._timed_out_ms = 0  # the time of the latest
        self._was_full = True  # since it last ran out
        self._ran_out_ms = -1

    def spend(self, now_ms: int, op: Op, calls: int) -> bool:
        """Record a timeout, and return whether to retry. `calls` counts all calls so far."""
        budget = self._budget
        if now_ms - self._timed_out_ms > op.deadline_ms - op.started_ms:
            budget.refill(budget.owed)
        self._timeouts += 1
        self._timed_out_ms = now_ms
        budget.asked = calls - self._timeouts
        if budget.allows() and not budget.owed:
            self._was_full = True
        if budget.spend():
            return True
        if self._was_full:
            self._was_full, self._ran_out_ms = False, now_ms
        return op.started_ms <= self._ran_out_ms
