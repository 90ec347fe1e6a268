"""Lets garbage collection skip its waits after all members have started together.

A collection takes three times `quiet_ms`, which is longer than many embedded rings run. It waits
for messages and operations that may carry an older version. None is left of earlier runs if all
members were stopped at the same time. `dynamo.local` knows that, and gives each node of such a
*cold start* the same random token.

Older versions can then come only from the disks: from hints, from rows on former replicas, and from
replicas that have not synced. One sweep is therefore enough for a row if

  * all members have the token. It is part of the membership hash, so any other node blocks the
    sweep, including one that has restarted since;
  * no member started with hints, leftover rows or a move for the partition;
  * no replica has changed the row in this run. Earlier changes count as `quiet_ms` old at the
    start, and the token expires before later ones are that old.
"""

from __future__ import annotations

from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.ring import Ownership

RETRY_MS_MIN = 50


class ColdStart:
    """The first `quiet_ms` of a run that began with a cold start."""

    def __init__(self, context: NodeContext) -> None:
        self._token = context.cold_start
        self._turn = context.turn
        self._started_ms = context.started_ms
        self._until_ms = context.started_ms + context.config.quiet_ms
        self.settled: dict[int, Ownership] = {}  # partitions that nothing blocked at the start
        self.pending: dict[int, None] = {}  # those of them that have not had their pass

    @property
    def token(self) -> int:
        """The token, or 0 if there is none or it has expired."""
        return self._token if self._turn.now_ms < self._until_ms else 0

    def retry_ms(self) -> int:
        """When to sweep again. Other members may still be starting."""
        now_ms = self._turn.now_ms
        return now_ms + max(RETRY_MS_MIN, (now_ms - self._started_ms) // 4)
