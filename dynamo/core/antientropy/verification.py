"""Tracks which replicas in other sites are known to have all of this node's rows.

`site_lag` starts a verification whenever a write may be missing from another site without a hint
that says so. A replica is verified for a partition by equal roots, or once it has every row that a
complete walk pushed to it. The second case is needed because a partition that is written more often
than once per round trip never has equal roots.
"""

from __future__ import annotations

from collections.abc import Iterator

from dynamo.core.antientropy.merkle_diff import TreeWalk
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv


class Verification:
    """The progress of the latest verification."""

    def __init__(self, context: NodeContext, reqs: Iterator[int]) -> None:
        """`reqs` generates the request ids of anti-entropy."""
        self._me = context.name
        self._table = context.component(OwnershipTable)
        self._trees = context.component(Replica).trees
        self._reqs = reqs
        self._first_req = 0  # earlier comparisons do not count
        self.pending: dict[int, list[str]] = {}  # partition -> the replicas verified so far
        self._pushed: dict[tuple[int, str], dict[bytes, dvv.Context]] = {}

    def restart(self) -> None:
        """Verify every partition of which this node may have rows."""
        self._first_req = next(self._reqs)
        partition_ids = [*self._trees.roots(), *self._trees.unknown]
        self.pending = {partition: [] for partition in sorted(partition_ids)}
        self._pushed.clear()

    def needs(self, partition: int, name: str) -> bool:
        """Return whether this peer remains to be verified for the partition."""
        sites = self._table.sites
        is_pending = name not in self.pending.get(partition, (name,))
        return is_pending and sites.of(name) != sites.of(self._me)

    def on_equal(self, partition: int, name: str, req: int) -> None:
        """Record that the peer had all rows when the request `req` was sent."""
        if req > self._first_req and self.needs(partition, name):
            self.pending[partition].append(name)
            self._pushed.pop((partition, name), None)

    def on_walk(self, walk: TreeWalk) -> None:
        """Record a complete walk."""
        if walk.first_req > self._first_req and walk.peer_remains:
            at = walk.partition, walk.peer
            if missing := walk.unconfirmed(self._pushed.pop(at, None)):
                self._pushed[at] = missing
            else:
                self.on_equal(walk.partition, walk.peer, walk.first_req)

    def unverified_sites(self) -> list[str]:
        """Return the sites that may still lack rows, and forget the finished partitions."""
        sites: dict[str, None] = {}
        roots = self._trees.roots() if self.pending else {}
        for partition in list(self.pending):
            names = [name for name in self._table.owners(partition) if self.needs(partition, name)]
            # Rows that were dropped have been handed over to every replica (O1).
            if names and (partition in roots or partition in self._trees.unknown):
                sites.update(dict.fromkeys(map(self._table.sites.of, names)))
            else:
                del self.pending[partition]
        return list(sites)
