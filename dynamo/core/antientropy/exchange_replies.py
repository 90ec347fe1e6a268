"""The stateless responder side of anti-entropy.

`exchange` and `merkle_diff` send the requests and interpret the responses.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from dynamo.core.antientropy.peer_progress import PeerProgress
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Malformed
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.read_ahead import ReadAhead
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.store import Row
from dynamo.core.cluster import ring
from dynamo.core.cluster.flow_control import PAGE_BYTES, BackgroundSender
from dynamo.core.recovery.sync_status import SyncStatus
from dynamo.core.rows.replica import Replica
from dynamo.core.rows.trees import GROUP_BYTES, unequal
from dynamo.core.values.records import CHECKSUM_BYTES

SPANS_MAX = 64  # maximum ranges per page; each costs a seek

Span = list[bytes]  # [start, end) storage keys


def clipped(spans: Sequence[Span], start: bytes, end: bytes) -> list[Span]:
    """Return the parts of these ranges that lie between `start` and `end`."""
    parts = [[max(low, start), min(high, end)] for low, high in spans]
    return [part for part in parts if part[0] < part[1]]


def read_page(
    replica: Replica,
    start: bytes,
    end: bytes,
    spans: Sequence[Span],
    limit: int,
    size_max: int = PAGE_BYTES,
) -> tuple[list[Row], bytes]:
    """Read up to `limit` rows of these ranges, and return them with a cursor.

    Stops after `size_max` bytes, because a page of large values could time out repeatedly.
    """
    page: list[Row] = []
    size = 0
    for low, high in clipped(spans, start, end):
        rows = replica.rows(low, high, limit - len(page), size_max - size)
        page += rows
        size += sum([len(record) for _, record in rows])
        if len(page) >= limit or size >= size_max:
            return page, page[-1][0] + b"\0"
    return page, end


class ExchangeReplies:
    """Answers STATE, ROOTS, PARENTS and KEYS."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._outbox = context.outbox
        self._trust = context.trust
        self._replica = context.component(Replica)
        self._read_ahead = context.component(ReadAhead)
        self._sender = context.component(BackgroundSender)
        self._sync_status = context.component(SyncStatus)
        self._peer_progress = context.component(PeerProgress)

    def on_state(self, sender: str, message: m.State, sent_at_ms: int) -> None:
        """Report whether the roots of all shared partitions match the sender's."""
        peer = self._peer_progress.peers.get(sender)
        same = peer is not None and self._peer_progress.state(peer)[1] == message.hash
        partition_ids = peer.partition_ids if peer is not None else {}
        unsynced = [
            partition for partition in partition_ids if not self._trust.counts_toward_r(partition)
        ]
        self._outbox.append((sender, m.StateIs(req=message.req, same=int(same), unsynced=unsynced)))

    def on_roots(self, sender: str, message: m.Roots, sent_at_ms: int) -> None:
        """Report which roots differ, plus put ids and ballots for an unsynced replica."""
        theirs = message.roots
        trees, sync_status = self._replica.trees, self._sync_status
        try:
            unknown = [row[0] for row in theirs if not trees.known(row[0])]
            differing = [row[0] for row in theirs if trees.root(row[0]) != row[1]]
            unsynced = [row[0] for row in theirs if not self._trust.counts_toward_r(row[0])]
            outdated = [[row[0], x] for row in theirs if (x := self._trust.freshness(row[0]))]
            ballots = [sync_status.ballot(row[0]) for row in theirs if len(row) > 2]
            new = [row[0] for row in theirs if len(row) > 2 and row[2]]
        except TypeError, ValueError, LookupError:
            raise Malformed("ROOTS is a list of [arc, root]") from None
        if ballots and (peer := self._peer_progress.peers.get(sender)):
            lacked = [row[0] for row in theirs if len(row) > 2 and row[0] in peer.partition_ids]
            if any(map(trees.root, lacked)):
                peer.record_refill([row[1] for row in theirs if row[1]], sent_at_ms)
                self._peer_progress.note_refill(sender)
        superseded_ids = [
            [partition, put_ids] for partition, put_ids in self._replica.ids.ids_of(new).items()
        ]
        coverage = self._replica.coverage(row[0] for row in theirs)
        reply = m.RootsAre(
            req=message.req,
            differing=differing,
            unsynced=unsynced,
            ballots=ballots,
            dead=superseded_ids,
            unknown=unknown,
            coverage=coverage,
            outdated=outdated,
        )
        self._outbox.append((sender, reply))

    def on_parents(self, sender: str, message: m.Parents, sent_at_ms: int) -> None:
        """Respond with the leaves under every parent that differs."""
        partition = message.arc
        if not 0 <= partition < self._config.partitions or len(message.parents) != GROUP_BYTES:
            raise Malformed("PARENTS must have 64 hashes for a valid partition")
        wait_ms = self._sender.repair_wait_ms(sender) if message.may_wait else 0
        if wait_ms and self._trust.counts_toward_r(partition):
            response = m.Leaves(req=message.req, known=0, counts=0, groups=[], wait_ms=wait_ms)
            self._outbox.append((sender, response))
            return
        known = self._replica.trees.known(partition)
        groups: list[list[Any]] = []
        if known:
            tree = self._replica.trees.tree(partition)
            groups = [[at, tree.leaves(at)] for at in unequal(tree.parents(), message.parents)]
        counts = int(self._trust.counts_toward_r(partition))
        coverage = self._replica.coverage([partition])
        reply = m.Leaves(
            req=message.req,
            known=int(known),
            counts=counts,
            groups=groups,
            wait_ms=0,
            coverage=coverage,
            freshness=self._trust.freshness(partition),
        )
        self._outbox.append((sender, reply))

    def on_keys(self, sender: str, message: m.Keys, sent_at_ms: int) -> None:
        """Compare a page and return the wanted keys, the objects the sender lacks and a cursor."""
        if not 0 <= message.arc < self._config.partitions:
            raise Malformed("KEYS names an unknown partition")
        low, high = ring.partition_range(message.arc)
        if not low <= message.start <= message.end <= high or not all(
            isinstance(row, list) and list(map(type, row)) == [bytes, bytes]
            for row in message.rows + message.spans
        ):
            raise Malformed("KEYS page is invalid or outside its partition")
        spans = clipped(message.spans[:SPANS_MAX], message.start, message.end)
        limit = self._read_ahead.rows("keys", OBJECTS, spans, 2 * self._config.exchange_rows)
        if not limit:
            self._read_ahead.postpone(sender, message, sent_at_ms)
            return
        theirs: dict[bytes, bytes] = dict(message.rows)
        size = message.page_bytes if 0 < message.page_bytes < PAGE_BYTES else PAGE_BYTES
        rows, upto = read_page(self._replica, message.start, message.end, spans, limit, size)
        mine = dict(rows)
        objs = [
            [storage_key, record[CHECKSUM_BYTES:]]
            for storage_key, record in rows
            if theirs.get(storage_key) != record[:CHECKSUM_BYTES]
        ]
        want = [
            storage_key
            for storage_key, check in theirs.items()
            if storage_key < upto and mine.get(storage_key, b"")[:CHECKSUM_BYTES] != check
        ]
        # Check this last: reading the page may have found a corrupt row (see `sync_status`).
        counts = int(self._trust.counts_toward_r(message.arc))
        coverage = self._replica.coverage([message.arc])
        response = m.KeysAre(
            req=message.req,
            want=want,
            objs=objs,
            upto=upto,
            counts=counts,
            coverage=coverage,
            freshness=self._trust.freshness(message.arc),
        )
        self._outbox.append((sender, response))
