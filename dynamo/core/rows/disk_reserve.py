"""Decides which writes may use the reserve of a full disk.

    reserve left     the node stores
    over a half      tombstones and their hints; the values that a purge waits for, and those that
                     free at least half of their row
    over a quarter   tombstones and their hints, but only while every member is up
    less             only tombstones that free more space than they take

A small tombstone takes more space than its value until it is purged. Without these limits, deletes
would pause the node (see `write_pause`), which stops the purges that could free its disk.

Nothing is purged while a member is down. Deletes then stop at a half, so that replicas can still
exchange the tombstones that they lack when it returns. A refused tombstone or hint blocks the purge
of its own key only (see `collection`), and is sent again after other purges have made room.

A partition is not purged at all while a replica is unsynced, or while it is moved or handed over.
Those transfers may therefore store new values, if it has rows to purge and every member is up.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo.core.base.node_context import NodeContext
from dynamo.core.rows.expiry_index import ExpiryIndex
from dynamo.core.values import dvv

# Shares of the reserve. A node pauses its writes at an eighth or less.
AMPLE_SHARE = 0.5
LOW_SHARE = 0.25
FREED_BYTES_MIN = 1 << 10  # more than the index entry, put id and hint that a delete adds


class DiskReserve:
    """The rules for a store that has no free space beyond its reserve."""

    def __init__(self, context: NodeContext, expiry_index: ExpiryIndex) -> None:
        self._store = context.store
        self._turn = context.turn
        self._expiry_index = expiry_index
        self.are_members_up: Callable[[], bool] = lambda: True  # see `collection`

    def allows_merge(self, stored: bytes, obj: bytes) -> bool:
        """Return whether `obj` may be merged into the object `stored`, which is b"" for none."""
        mine = dvv.decode(stored)
        merged = dvv.merge(mine, dvv.decode(obj))
        if stored and merged == mine:
            return True
        values, size = dvv.values_of(mine), len(dvv.encode(merged))
        if any(not x[dvv.FLAGS] & dvv.TOMBSTONE and x not in values for x in dvv.values_of(merged)):
            frees_half = len(stored) - size >= max(size, FREED_BYTES_MIN)
            return frees_half and self._store.reserve_left() > AMPLE_SHARE
        return self.allows_tombstone(len(stored) - size)

    def allows_tombstone(self, freed_bytes: int) -> bool:
        """Return whether a tombstone may be stored that shrinks its row by `freed_bytes`."""
        if freed_bytes >= FREED_BYTES_MIN:
            return True
        left = self._store.reserve_left()
        return left > AMPLE_SHARE or (left > LOW_SHARE and self.are_members_up())

    def allows_transfer(self, partition: int) -> bool:
        """Return whether a transfer that blocks the purge of a partition may store new values."""
        queues = self._expiry_index.row_queues(partition)
        return (
            any(x.has_due(self._turn.wall_ms) for x in queues)
            and self.are_members_up()
            and self._store.reserve_left() > AMPLE_SHARE
        )
