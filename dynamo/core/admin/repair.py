"""Report on and control a node's background repair.

STATUS "repair" reports anti-entropy age, differences, traffic and rate limit, scrub progress, and
keys with no intact replica. CHANGE "repair" accepts:

- {"do": "pause"} and {"do": "resume"}.
- {"do": "rate", "bytes_per_s": N}: also throttles Merkle tree rebuilds in proportion, unless reads
  are waiting for them.
- {"do": "compare", "arcs": [ARC, ...]}: syncs these partitions, or all if "arcs" is omitted.
- {"do": "read"}: scrubs every row at full speed.
- {"do": "accept", "arcs": [ARC, ...]}: acknowledges the permanent losses that this node reports,
  and those that it has inherited in these partitions (see `loss_outcome`).
- {"do": "restoring"}, then {"do": "restored", "from_backup": BOOL, "whole": BOOL}: enclose an
  import or rollback. The keys that it created from a backup count against the permanent losses.
- {"do": "serve-unsynced"}: serves reads without waiting for other sites (see `sync_status`).

Except for those about losses, changes last until the node restarts, so a forgotten pause cannot let
replicas diverge indefinitely. A pause does not affect partitions awaiting their initial sync (see
`exchange`) or ownership transfers, which have their own rate limit.
"""

from __future__ import annotations

from typing import Any

from dynamo.core.antientropy.exchange import Exchange
from dynamo.core.antientropy.loss_outcome import LossOutcomes
from dynamo.core.antientropy.scrub import Scrub
from dynamo.core.base import reports
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.rows.replica import Replica

RATE_MIN = 1_000
LOST_MAX = 1_000  # keys listed per reply


class RepairControl:
    """Controls and statistics for anti-entropy and scrubbing."""

    def __init__(self, context: NodeContext) -> None:
        self._me = context.name
        self._turn = context.turn
        self._replica = context.component(Replica)
        self._table = context.component(OwnershipTable)
        self._exchange = context.component(Exchange)
        self._scrub = context.component(Scrub)
        self._losses = context.component(LossOutcomes)

    def view(self) -> reports.Repair:
        """Return the statistics of all (partition, peer) pairs, and the rate limit."""
        exchange, stats, now_ms = self._exchange, self._exchange.stats, self._turn.now_ms
        return {
            **self._pace(),
            **exchange.peer_progress.view(now_ms),
            "pulled": stats["exchange_pulled"],
            "pushed": stats["exchange_pushed"],
            "bytes": stats["exchange_bytes"],
            "compare_bytes": stats["compare_bytes"],
            "leaves": stats["leaves_differed"],
            "unsynced": sorted(exchange.sync_status.unsynced),
            "missed": exchange.awaited_down_nodes(exchange.sync_status.unsynced),
            "scrub": self._scrub.report(),
            "lost": self._lost(),
            "gaps": self._losses.view(),
        }

    def _lost(self) -> list[str]:
        """Return the hex full keys that are quarantined here and have no intact replica."""
        ownerships, me = self._table.ownerships, self._me
        open_ = self._exchange.sync_status.unsynced  # these may still be repaired
        missing = [
            (storage_key, partition_of_storage_key(storage_key))
            for storage_key in self._replica.missing
        ]
        lost = [
            full_key_of(storage_key).hex()
            for storage_key, partition in missing
            if me in ownerships[partition].readers and partition not in open_
        ]
        return lost[:LOST_MAX]

    def _pace(self) -> reports.RepairPace:
        throttle = self._exchange.throttle
        return {
            "node": self._me,
            "paused": throttle.paused,
            "rate_bytes_per_s": throttle.rate,
            "slowed": round(throttle.backoff, 1),
        }

    def change(self, body: dict[str, Any]) -> reports.RepairPace:
        """Apply a repair command. Raises Refusal if it is invalid."""
        throttle, what = self._exchange.throttle, body.get("do")
        if what in ("pause", "resume"):
            throttle.paused = self._scrub.paused = what == "pause"
        elif what == "rate":
            throttle.set_rate(self._rate(body.get("bytes_per_s")))
        elif what == "compare":
            self._exchange.compare(self._partition_ids(body.get("arcs")), self._turn.now_ms)
        elif what == "read":
            self._scrub.hurry()
        elif what == "accept":
            self._losses.accept(self._partition_ids(body.get("arcs", [])))
        elif what == "restoring":
            self._losses.begin_restore()
        elif what == "restored":
            self._losses.end_restore(body.get("from_backup") is True, body.get("whole") is True)
        elif what == "serve-unsynced":
            if self._replica.trust.is_unexpectedly_empty:
                raise Refusal(f"{self._me} started empty, so it would report keys as missing")
            self._exchange.sync_status.serve_unsynced()
        else:
            can = "pause, resume, rate, compare, read, accept or serve-unsynced"
            raise Refusal(f"unknown repair action {what!r}: expected {can}")
        self._exchange.wake()
        return self._pace()

    def _rate(self, rate: Any) -> int:
        if type(rate) is not int or rate < RATE_MIN:
            raise Refusal(
                f"bytes_per_s must be a whole number of at least {RATE_MIN}, not {rate!r}; "
                "to stop repair, pause it"
            )
        return rate

    def _partition_ids(self, partition_ids: Any) -> list[int]:
        count = self._table.partitions
        if partition_ids is None:
            return list(range(count))
        if type(partition_ids) is not list or any(
            type(a) is not int or not 0 <= a < count for a in partition_ids
        ):
            raise Refusal(f"arcs must be a list of partition numbers from 0 to {count - 1}")
        return partition_ids
