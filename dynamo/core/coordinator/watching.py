"""The node's side of a watch: notifies clients of writes to its own rows (see `waiters`).

Puts, replication, hinted handoff and repairs all write through `Replica`, which lists the written
rows only while something is watched. Notifications are sent after the commit (N1).

Held requests are not `Operations`: they do not count as load, and delay neither a drain nor
tombstone collection. Purging a row notifies no watcher, because the resulting read would repair the
tombstone back onto the replica that has just purged it.
"""

from __future__ import annotations

from msgspec.structs import replace

from dynamo.core.base import groups
from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.cluster import ring
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.waiters import TICK_MS, Waiters
from dynamo.core.rows.replica import Replica


class Watching:
    """Serves WAIT requests for the partitions that this node replicates."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._turn = context.turn
        self._budget = context.budget
        self._cluster = context.component(ClusterState)
        self._table = context.component(OwnershipTable)
        self._replica = context.component(Replica)
        self._replies = context.component(Replies)
        self.waiters = Waiters(context.request_id_base, self._send)
        self._table_changes = self._table.changes
        self._review_ms = 0

    def on_wait(self, client: bytes, request: m.Wait, sent_at_ms: int) -> None:
        """Handle a WAIT. A client whose request is rejected polls instead."""
        if not request.key or groups.key_bytes(request.key) > self._config.key_bytes_max:
            self._replies.reject(client, request.req, m.INVALID, "the key is empty or too long")
        elif self._cluster.closed is not None or not self._replicates(request.key):
            text = f"{self._cluster.name} is not a replica of the key"
            self._replies.reject(client, request.req, m.NOT_A_REPLICA, text)
        elif self._budget.is_over_share(client):
            self._replies.reply(client, self._replies.over_budget().response(request.req))
        elif not self.waiters.wait(client, request, self._turn.now_ms):
            self._cluster.stats["watches_refused"] += 1
            text = f"{self._cluster.name} has too many watchers"
            self._replies.reject(client, request.req, m.OVERLOADED, text)
        self._replica.watched = bool(self.waiters.topics)

    def run(self) -> None:
        """Send the notifications for this step. Called only while something is watched."""
        waiters, written, now_ms = self.waiters, self._replica.written, self._turn.now_ms
        if written:
            waiters.written([full_key_of(storage_key) for storage_key in written])
            written.clear()
        if self._table_changes != self._table.changes and now_ms >= self._review_ms:
            self._table_changes, self._review_ms = self._table.changes, now_ms + TICK_MS
            for name in [name for name in waiters.topics if not self._replicates(name)]:
                waiters.drop(name)
        waiters.expire(now_ms)
        self._replica.watched = bool(waiters.topics)

    def _replicates(self, key: bytes) -> bool:
        return self._cluster.name in self._table.writers(
            ring.partition_of(key, self._table.partitions)
        )

    def _send(self, client: bytes, response: m.WaitOk) -> None:
        stamped = replace(response, wall_ms=self._turn.wall_ms, version=self._table.version)
        self._replies.reply(client, stamped)
