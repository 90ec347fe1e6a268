"""Ensures that a coordinator and a replica agree on a partition's ownership.

Requests between nodes carry the partition's epoch, (ver, phase). A receiver with a different epoch
does nothing and responds REFUSED with its ownership record. If that record is newer, the sender
adopts it and retargets the operation. Otherwise it sends its own record (REGISTER) and retries.
Operations therefore never wait for gossip.

    a at phase 0                    b, c at phase 1, next = b, c, d
      a -> b, c    REPLICATE 0      would bypass d, which has started copying
      b, c -> a    REFUSED 1        a adopts phase 1
      a -> b, c, d REPLICATE 1      needs W of current and W of next

Quorums of consecutive phases overlap, but those two phases apart may not. Newer epochs are
therefore rejected too: otherwise a replica at phase 0 could serve phase 2 and then phase 0.

Invariants
  F1  A node counts, stores and returns data only under the sender's epoch. Hint deliveries and
      anti-entropy pushes are exempt because they only merge.
  F2  Retargeting keeps acknowledgements, because the data is still on those disks. Only the
      required replica sets and counts change.
  F3  An operation handles up to REFUSALS_MAX rejections and treats later ones as no response.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.messages import Malformed
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.items import JUMP_MAX, UNKNOWN, parse_ownership
from dynamo.core.cluster.ring import Ownership, OwnershipTable
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import Operations

REFUSALS_MAX = 32  # enough for every old and new replica at every phase of a move


class EpochCheck:
    """Handles epoch rejections and the ownership records that they carry."""

    def __init__(self, context: NodeContext) -> None:
        self._turn = context.turn
        self.stats = context.stats
        self._cluster = context.component(ClusterState)
        self._operations = context.component(Operations)
        self._replies = context.component(Replies)
        self._table = context.component(OwnershipTable)

    def on_refused(self, sender: str, message: m.Refused, sent_at_ms: int) -> None:
        """Adopt the peer's ownership record or send it ours, then retry."""
        partition = message.arc
        # A node that does not know the partition yet rejects with an empty record.
        theirs = (
            self.adopt(partition, message.ownership_fields)
            if message.ver
            else self._unknown(partition)
        )
        ours = self._table.ownerships[partition]
        if theirs[:3] < ours[:3]:
            self.stats["registers_taught"] += 1
            # Sent before the commit, like the retry below, which would otherwise overtake it.
            self._replies.ahead.append((sender, m.Register(0, partition, **ours.fields)))
        op = self._operations.find(message.req)
        if op is None or op.partition != partition or sender not in op.waiting:
            return
        op.refusals += 1
        if op.refusals <= REFUSALS_MAX:
            op.on_stale_epoch(sender)
        else:
            self.stats["refusals_ignored"] += 1  # F3

    def _unknown(self, partition: int) -> Ownership:
        if not 0 <= partition < self._table.partitions:
            raise Malformed("REFUSED names an unknown partition")
        return UNKNOWN

    def adopt(self, partition: int, fields: Iterable[Any]) -> Ownership:
        """Parse and return a peer's ownership record, adopting it if it is newer.

        Raises `Malformed` if it is invalid or its round is too far ahead (G3).
        """
        if not 0 <= partition < self._table.partitions:
            raise Malformed("ownership record for an unknown partition")
        try:
            ownership = parse_ownership(fields)
        except TypeError, ValueError:
            raise Malformed("invalid replicas or phase in ownership record") from None
        if ownership.round - self._table.ownerships[partition].round > JUMP_MAX:
            raise Malformed("the ownership record's round is too far ahead")
        if self._cluster.adopt(partition, ownership):
            self.stats["registers_learnt"] += 1
            # Otherwise a power failure could lose the record, and the old epoch would be served.
            self._turn.sync = True
        return ownership
