"""A member's side of the return of a removed node (see `returning`).

It handles these messages:

    ASK_DELETED    reports what the node has quarantined, and asks about some of its keys
    DELETED_ARE    returns this replica's rows of those keys, without their payloads
"""

from __future__ import annotations

from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.messages import Malformed
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.storage_keys import partition_prefix_of
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.recovery.marks import MARK_MAX, collected
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv

REPORT_MS = 5_000  # interval at which a removed node reports its quarantined keys
RESTORED = MARK_MAX  # Offer.mark; higher than that of any sweep
OLD_RELEASE, COMPARING, COMPARED_ALL = range(3)  # AskDeleted.state
STATE_NAMES = ("old release", "comparing", "compared")


class ReturnedNodes:
    """Tracks the removed nodes that are running, and responds to their queries."""

    def __init__(self, context: NodeContext) -> None:
        self._turn = context.turn
        self._outbox = context.outbox
        self._cluster = context.component(ClusterState)
        self._replica = context.component(Replica)
        self._reports: dict[str, tuple[int, int, int, int]] = {}  # (keys, outdated, state, when)

    def on_ask(self, sender: str, message: m.AskDeleted, sent_at_ms: int) -> None:
        """Record a removed node's report, and tell it what this replica has of its keys."""
        partition = message.arc
        cluster, table = self._cluster, self._cluster.table
        if not 0 <= partition < table.partitions or not 0 <= message.state < len(STATE_NAMES):
            raise Malformed("ASK_DELETED names an unknown partition or state")
        prefix = partition.to_bytes(2, "big")
        if any(
            type(key) is not bytes or partition_prefix_of(key) != prefix for key in message.keys
        ):
            raise Malformed("ASK_DELETED must list storage keys from one partition")
        is_in_ring = cluster.confirmed and not cluster.has_departed(cluster.name)
        if not is_in_ring or not cluster.has_departed(sender):
            return
        self._reports[sender] = message.kept, message.outdated, message.state, self._turn.now_ms
        if not message.keys:
            return
        ownership = table.ownerships[partition]
        if (message.ver, message.phase) != ownership.epoch:
            self._outbox.append((sender, m.Refused(message.req, partition, **ownership.fields)))
        elif cluster.name in table.writers(partition):
            rows = [row for row in map(self._without_payloads, message.keys) if row]
            superseded = [
                x for x in message.ids if type(x) is bytes and x in self._replica.superseded_ids
            ]
            mark = collected(cluster, partition)
            response = m.DeletedAre(
                req=message.req, arc=partition, knows=0, mark=mark, rows=rows, superseded=superseded
            )
            self._outbox.append((sender, response))

    def _without_payloads(self, storage_key: bytes) -> list[Any]:
        clock = [
            (actor, n, [(*value[: dvv.PAYLOAD], b"") for value in values])
            for actor, n, values in dvv.decode(self._replica.obj(storage_key))
        ]
        return [storage_key, 0, dvv.encode(clock), b""] if clock else []

    def _current(self) -> list[str]:
        since_ms = self._turn.now_ms - 3 * REPORT_MS
        return sorted(
            name
            for name, (*_, reported_ms) in self._reports.items()
            if reported_ms >= since_ms and self._cluster.has_departed(name)
        )

    def report(self) -> dict[str, reports.ReturnedNode]:
        """The removed nodes that have reported recently."""
        returned: dict[str, reports.ReturnedNode] = {}
        for name in self._current():
            keys, outdated, state, _ = self._reports[name]
            if (member := self._cluster.member(name)) is not None:
                returned[name] = {
                    "keys": keys,
                    "address": f"{member.host}:{member.client_port}",
                    "outdated": outdated,
                    "state": STATE_NAMES[state],
                }
        return returned

    def quarantine_holders(self) -> dict[str, reports.RemovedHolder]:
        """Those of `report` that offer keys."""
        return {
            name: {"keys": node["keys"], "address": node["address"]}
            for name, node in self.report().items()
            if node["keys"]
        }
