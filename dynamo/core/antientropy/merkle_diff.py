"""Syncs one partition with one peer by walking their Merkle trees.

    a -> b  PARENTS   the partition and a's 64 parent hashes
    b -> a  LEAVES    b's leaves under the parents that differ
    ...               a confirms that the differences persist
    a -> b  KEYS      key ranges, and a's rows in them as [[key, checksum], ...]
    b -> a  KEYS_ARE  the keys b wants, the objects a lacks, and the cursor `upto`
    a -> b  REPLICATE one per wanted key
    ...               until `upto` reaches the end of the partition

Most differences are writes in flight. Unless the walk is `immediate`, a leaf is repaired only if it
stays unchanged locally for CONFIRM_MS. Other leaves wait for the next round.

If a has no rows in the partition, b streams all of them without key lists. This fills new and wiped
replicas.

Both sides merge, so an empty or outdated peer never overwrites data. When a walk ends, a has
everything that b had when the trees or pages were compared. Pages are bounded in rows, ranges and
bytes (see `flow_control`), and a lost page is requested again.

Source: Dynamo §4.7.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from itertools import chain
from typing import Any

from dynamo.core.antientropy.exchange_replies import SPANS_MAX, Span, clipped, read_page
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Malformed, Message
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.read_ahead import ReadAhead
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.storage_keys import POSITION_BYTES, full_key_of, partition_of_storage_key
from dynamo.core.base.trust import CURRENT
from dynamo.core.cluster import ring
from dynamo.core.cluster.flow_control import MOVE, REPAIR, BackgroundSender
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.rows.coverage import Coverage, parse_coverage
from dynamo.core.rows.replica import Replica
from dynamo.core.rows.trees import FANOUT, GROUP_BYTES, unequal
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES

WALK_TIMEOUT_MS = 2_000
CONFIRM_MS = 200
DIGEST_BYTES = 12  # size of a row's entry in a page, excluding its key


class TreeWalk:
    """The progress and timeout of syncing one partition with one peer."""

    __slots__ = (
        "at",
        "began_ms",
        "bytes",
        "copying",
        "counts",
        "coverage",
        "due_ms",
        "end",
        "first_req",
        "freshness",
        "immediate",
        "is_filling",
        "keys",
        "partition",
        "peer",
        "peer_remains",
        "pushed",
        "rows",
        "skipped",
        "spans",
        "unconfirmed_leaves",
    )

    def __init__(
        self, peer: str, partition: int, immediate: bool = True, copying: bool = False
    ) -> None:
        self.peer = peer
        self.partition = partition
        self.immediate = immediate
        self.copying = copying  # part of a transfer (see `copying`), not of ordinary repair
        self.at, self.end = ring.partition_range(partition)
        self.due_ms = self.began_ms = self.first_req = 0
        self.counts = True  # every response so far said that the peer counts as synced
        self.coverage = Coverage()  # what the peer lacked at any of its responses
        self.freshness = CURRENT  # the worst that the peer reported
        self.spans: list[Span] | None = None  # key ranges to compare; None until known
        self.unconfirmed_leaves: dict[int, bytes] = {}  # leaf -> its local hash at the time
        self.skipped = False  # some leaves or rows were skipped: they changed, or there was no room
        self.rows = self.bytes = 0  # rows received; bytes received and sent
        self.is_filling = False  # this node had no rows in the range of the latest page
        self.keys = 0  # number of keys that differed
        # `peer_remains` is set if the peer must receive all of this node's rows. `pushed` then maps
        # each key sent to (the context sent, the context that the peer had).
        self.peer_remains = False
        self.pushed: dict[bytes, tuple[dvv.Context, dvv.Context]] = {}

    def record_response(self, message: m.Leaves | m.KeysAre) -> None:
        """Record what a response says about the peer's replica. Raises `Malformed`."""
        reported = parse_coverage(message.coverage)
        self.coverage = self.coverage.combined(reported[self.partition])
        self.freshness = max(self.freshness, message.freshness)
        self.counts = self.counts and bool(message.counts)

    def unconfirmed(self, earlier: dict[bytes, dvv.Context] | None) -> dict[bytes, dvv.Context]:
        """Return the rows of an `earlier` result that the peer lacked, or else all pushed rows."""
        if earlier is None:
            return {storage_key: sent for storage_key, (sent, _) in self.pushed.items()}
        return {
            storage_key: sent
            for storage_key, sent in earlier.items()
            if storage_key in self.pushed
            and any(self.pushed[storage_key][1].get(actor, 0) < n for actor, n in sent.items())
        }

    @property
    def kind(self) -> str:
        """The kind of transfer that its requests count as."""
        return MOVE if self.copying else REPAIR

    @property
    def is_complete(self) -> bool:
        """Return whether the walk compared everything it had to."""
        return self.spans is not None and self.at >= self.end


class MerkleDiff:
    """The requesting side of a tree walk. `exchange_replies` responds."""

    def __init__(
        self, context: NodeContext, heard: Callable[[int, str], Collection[bytes]]
    ) -> None:
        """`heard` returns the put ids that a peer reported as superseded (see `sync_status`)."""
        self._config = context.config
        self._outbox = context.outbox
        self.stats = context.stats
        self._table = context.component(OwnershipTable)
        self._replica = context.component(Replica)
        self._read_ahead = context.component(ReadAhead)
        self._sender = context.component(BackgroundSender)
        self._heard = heard

    def loaded_rows(self, walk: TreeWalk) -> int:
        """Return the size of a walk's next page, or 0 if it must wait for the disk."""
        spans = clipped(walk.spans or (), walk.at, walk.end)[:SPANS_MAX]
        return self._read_ahead.rows("walk", OBJECTS, spans, self._config.exchange_rows)

    def ask(self, walk: TreeWalk, req: int, now_ms: int, may_wait: bool, rows: int) -> None:
        """Send or repeat a walk's request. The peer may defer a walk that `may_wait`."""
        tree = self._replica.trees.tree(walk.partition)
        if walk.spans is None and not tree.rows:
            walk.spans = [list(ring.partition_range(walk.partition))]
        if not walk.first_req:
            walk.first_req, walk.began_ms = req, now_ms
        timeout_ms = self._sender.timeout_ms(walk.peer)
        walk.due_ms = now_ms + timeout_ms
        if walk.spans is not None:
            self._sender.send(walk.peer, walk.kind, self._page(walk, req, rows), timeout_ms)
            return
        wait_ms = self._config.background_timeout_ms
        request = m.Parents(
            req=req,
            timeout_ms=wait_ms,
            arc=walk.partition,
            parents=tree.parents(),
            may_wait=may_wait,
        )
        self._sender.send(walk.peer, walk.kind, request, timeout_ms, 2 * GROUP_BYTES)
        self.stats["compare_bytes"] += GROUP_BYTES

    def _page(self, walk: TreeWalk, req: int, limit: int) -> m.Keys:
        assert walk.spans is not None
        spans = [span for span in walk.spans if span[1] > walk.at]
        end = spans[SPANS_MAX][0] if len(spans) > SPANS_MAX else walk.end
        size = self._sender.page_bytes(walk.peer, walk.kind)
        rows, upto = read_page(self._replica, walk.at, end, spans, limit, size)
        page = [[storage_key, record[:CHECKSUM_BYTES]] for storage_key, record in rows]
        walk.is_filling = not rows
        asked = [span for span in spans[:SPANS_MAX] if span[0] < upto]
        wait_ms = self._config.background_timeout_ms
        self.stats["exchange_pages"] += 1
        self.stats["compare_bytes"] += sum([len(row[0]) + DIGEST_BYTES for row in page])
        return m.Keys(
            req=req,
            timeout_ms=wait_ms,
            arc=walk.partition,
            start=walk.at,
            end=upto,
            rows=page,
            spans=asked,
            page_bytes=size,
        )

    def on_leaves(self, walk: TreeWalk, message: m.Leaves, now_ms: int) -> None:
        """Find the leaves that differ. A walk that is not `immediate` must then `confirm` them."""
        walk.record_response(message)
        if not message.known or not self._replica.trees.known(walk.partition):
            walk.skipped, walk.spans, walk.at = True, [], walk.end  # M3: nothing was compared
            return
        tree = self._replica.trees.tree(walk.partition)
        differ: dict[int, bytes] = {}
        for pair in message.groups:
            if type(pair) is not list or list(map(type, pair)) != [int, bytes]:
                raise Malformed("LEAVES are [parent, its leaves]")
            parent, theirs = pair
            if not 0 <= parent < FANOUT or len(theirs) != GROUP_BYTES:
                raise Malformed("LEAVES has an invalid parent or leaf count")
            mine = tree.leaves(parent)
            for leaf in unequal(mine, theirs):
                differ[parent * FANOUT + leaf] = mine[leaf * 8 :][:8]
        self.stats["leaves_differed"] += len(differ)
        self.stats["compare_bytes"] += GROUP_BYTES * len(message.groups)
        if walk.immediate or not differ:
            self._begin_rows(walk, differ)
        else:
            walk.unconfirmed_leaves = differ

    def confirm(self, walk: TreeWalk) -> None:
        """Keep the differing leaves that stayed unchanged during the waiting period."""
        tree = self._replica.trees.tree(walk.partition)
        groups = {leaf // FANOUT: tree.leaves(leaf // FANOUT) for leaf in walk.unconfirmed_leaves}
        still = {
            leaf: value
            for leaf, value in walk.unconfirmed_leaves.items()
            if groups[leaf // FANOUT][leaf % FANOUT * 8 :][:8] == value
        }
        walk.skipped = walk.skipped or len(still) < len(walk.unconfirmed_leaves)
        walk.unconfirmed_leaves = {}
        self._begin_rows(walk, still)

    def _begin_rows(self, walk: TreeWalk, leaves: dict[int, bytes]) -> None:
        """Convert leaves to key ranges, merging adjacent ones."""
        base = walk.partition << 16
        spans: list[Span] = []
        for leaf in sorted(leaves):
            start, end = (base + leaf).to_bytes(4, "big"), (base + leaf + 1).to_bytes(4, "big")
            if spans and spans[-1][1] == start:
                spans[-1][1] = end
            else:
                spans.append([start, end])
        walk.spans = spans
        if not spans:
            walk.at = walk.end

    def on_keys_are(self, walk: TreeWalk, message: m.KeysAre) -> None:
        """Merge the received objects, send the wanted ones and advance the cursor."""
        want = message.want
        if not walk.at <= message.upto <= walk.end:
            raise Malformed("KEYS_ARE goes beyond its page")
        if not all(type(storage_key) is bytes for storage_key in want):
            raise Malformed("KEYS_ARE requests an invalid key")
        before = walk.bytes
        received = self._checked(walk.partition, message.objs)
        for storage_key in self._insert_new(walk, received):
            self._take(walk, storage_key, received[storage_key])
        walk.bytes += sum(map(len, received)) + sum(map(len, received.values()))
        for storage_key in want:
            self._push(walk, storage_key, received.get(storage_key, b""))
        walk.rows += len(message.objs)
        walk.keys += len({*want, *received})
        walk.record_response(message)
        left = walk.spans is not None and any(span[1] > message.upto for span in walk.spans)
        walk.at = message.upto if left else walk.end
        self.stats["exchange_bytes"] += walk.bytes - before
        self.stats["compare_bytes"] += sum(map(len, want))

    def _checked(self, partition: int, pairs: list[Any]) -> dict[bytes, bytes]:
        """Return a page's objects by storage key. Raises `Malformed`."""
        if {*map(type, pairs)} - {list} or {*map(len, pairs)} - {2}:
            raise Malformed("KEYS_ARE objs are [storage key, obj]")
        if {*map(type, chain.from_iterable(pairs))} - {bytes}:
            raise Malformed("KEYS_ARE objs are pairs of byte strings")
        objs, partitions = dict(pairs), self._config.partitions
        for key, obj in objs.items():
            if key != ring.storage_key(key[POSITION_BYTES:], partitions) or not obj:
                raise Malformed("KEYS_ARE with a misplaced key")
        if objs and {*map(partition_of_storage_key, (min(objs), max(objs)))} != {partition}:
            raise Malformed("KEYS_ARE with a key from another partition")
        return objs

    def _insert_new(self, walk: TreeWalk, objs: dict[bytes, bytes]) -> list[bytes]:
        """Store the objects that fill an empty range, and return the keys that need `_take`."""
        if not (objs and walk.is_filling) or not all(map(self._replica.has_room, objs.values())):
            return list(objs)
        others = self._replica.insert_new(
            walk.partition, objs, self._heard(walk.partition, walk.peer)
        )
        self.stats["exchange_pulled"] += len(objs) - len(others)
        return others

    def _take(self, walk: TreeWalk, storage_key: bytes, obj: bytes) -> None:
        blocks_purge = walk.copying or not self._replica.trust.synced(walk.partition)
        if not self._replica.has_room(obj, storage_key, blocks_purge):
            walk.skipped = True  # retried until there is room
            return
        # Store the row's put ids that the peer reported as superseded with the row. Otherwise their
        # values would reappear once the ids expire from memory.
        reported = self._heard(walk.partition, walk.peer)
        superseded_ids = (
            [x for x in dvv.ids_of(dvv.decode(obj)) if x in reported] if reported else []
        )
        self._replica.merge(walk.partition, storage_key, obj, superseded_ids)
        self.stats["exchange_pulled"] += 1

    def _push(self, walk: TreeWalk, storage_key: bytes, theirs: bytes) -> None:
        """Send a row that the peer wants, unless the peer's version already contains it."""
        if partition_of_storage_key(storage_key) != walk.partition:
            raise Malformed("KEYS_ARE wants a key from another partition")
        obj = self._replica.obj(storage_key)
        if obj and obj != theirs:
            clock, known = dvv.decode(obj), self._replica.superseded_ids
            superseded_ids = [put_id for put_id in dvv.ids_of(clock) if put_id in known]
            if walk.peer_remains:
                held = dvv.context_of(dvv.decode(theirs))
                walk.pushed[storage_key] = dvv.context_of(clock), held
            ownership = self._table.ownerships[walk.partition]
            wait_ms = self._config.background_timeout_ms
            message: Message = m.Replicate(
                req=0,
                timeout_ms=wait_ms,
                key=full_key_of(storage_key),
                ver=ownership.ver,
                phase=ownership.phase,
                home="",
                needed=0,
                durable=0,
                actor=b"",
                dead=superseded_ids,
                obj=obj,
            )
            self._outbox.append((walk.peer, message))
            walk.bytes += len(storage_key) + len(obj)
            self.stats["exchange_pushed"] += 1
