"""Remembers superseded put ids, so that retries and duplicate dots do not restore old values (D5).

An id is stored in the transaction of the row that superseded it. It is kept for twice the longest
deadline, and longer while a node is down or a row still contains it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable
from itertools import islice

from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import HINTS, IDS, META, OBJECTS
from dynamo.core.base.storage_keys import partition_of_storage_key, skey_prefix
from dynamo.core.values import dvv

PUT_ID_BYTES = 16
FORGET_LATE_MS = 250  # delay that lets an idle node expire many ids in one wakeup
PARTITION_BITS = 16
PARTITION_MASK = (1 << PARTITION_BITS) - 1
LOST = b"ids lost"  # META key, present if ids were lost recently, even before a restart
GHOST = b"ghost/"  # META key prefix: put id -> key of the row that still holds one of its dots
ALL_PARTITIONS = -1
# The interval between expiry batches, and their minimum size. A batch is just large enough to keep
# up: the interval's fraction of the retention period, times all ids. Ids that arrive together
# expire together, and dropping 40,000 in one step blocked clients for 167 ms. Each batch is a
# commit, so a shorter interval would use CPU long after the last client request.
FORGET_EVERY_MS = 100
FORGOTTEN_MIN = 32
TOLD_MAX = 50_000  # maximum ids per response to a new replica; each partition's latest are sent


class PutIds:
    """A store's superseded put ids, which are kept in `superseded_ids`."""

    def __init__(self, context: NodeContext, read_object: Callable[[bytes], bytes]) -> None:
        self._config = context.config
        self._store = context.store
        self.stats = context.stats
        self._memory_ms = context.config.id_memory_ms
        self._read_object = read_object  # storage key -> the stored object, or b""
        self._now = 0
        # put id -> expiry time << ARC_BITS | partition
        self.superseded_ids: dict[bytes, int] = {}
        # The same ids grouped by expiry time, oldest first. May include ids already dropped.
        self._terms: deque[tuple[int, list[bytes]]] = deque()
        # Partition -> its ids, oldest first, possibly including dropped ones. Built on demand.
        self._by_partition: dict[int, list[bytes]] | None = None
        self._by_partition_ms = 0  # when `_by_partition` was built
        self._hold_ids_ms = 0  # no id expires before this time
        self.forget_due_ms = 0  # when `forget_ids` is next due
        # Partition or ALL_ARCS -> when its ids were last lost: with the disk, with a row, to
        # `ids_max`, or because a put went to another node. LOST is on disk while this is not empty.
        self._lost: dict[int, int] = {}
        self._ghosts: dict[bytes, bytes] = {}  # superseded id still in a row -> storage key
        # Superseded id lost from disk -> partition. The row that superseded it is unknown.
        self._loose: dict[bytes, int] = {}

    def load_ids(self, now_ms: int) -> None:
        """Load the stored put ids and restart their retention period."""
        due = now_ms + self._memory_ms
        # The loss happened during startup or in an earlier run, so assume that it is recent. A
        # store that wrongly considers its ids complete could apply an increment twice (T4).
        if self._store.get(META, LOST) is not None:
            self._lost = {ALL_PARTITIONS: now_ms}
        for put_id, value in list(self._store.scan(IDS)):
            if len(value) > 2 and not self._has_row(value[2:]):
                self._store.delete(IDS, put_id)
                self.stats["ids_without_a_row"] += 1
                continue
            self._note(put_id, int.from_bytes(value[:2], "big"), due)
        # Without these, ids that rows still hold would expire after a restart, and replaced or
        # deleted values would reappear.
        ghosts = self._store.scan(META, GHOST, GHOST + b"\xff" * 17)
        self._ghosts = {key[len(GHOST) :]: skey for key, skey in ghosts}

    def _note(self, put_id: bytes, partition: int, due_ms: int) -> None:
        self.superseded_ids[put_id] = due_ms << PARTITION_BITS | partition
        terms = self._terms
        if terms and terms[-1][0] == due_ms:
            terms[-1][1].append(put_id)
        else:
            terms.append((due_ms, [put_id]))
        if self._by_partition is not None:
            self._by_partition.setdefault(partition, []).append(put_id)

    def _has_row(self, skey: bytes) -> bool:
        return any(self._store.get(space, skey) is not None for space in (OBJECTS, HINTS))

    def begin_step(self, now_ms: int) -> None:
        self._now = now_ms

    def lose_ids(self, partition: int = ALL_PARTITIONS) -> None:
        """Record that put ids were lost, so an unknown id may still have been applied."""
        if not self._lost:
            self._store.put(META, LOST, b"")
        self._lost[partition] = self._now

    def miss_ids(self) -> None:
        """Like `lose_ids`, but in memory only. Call `keep_missed` once writing is possible."""
        self._lost[ALL_PARTITIONS] = self._now

    def keep_missed(self) -> None:
        """Persist the fact that put ids were lost."""
        self._store.put(META, LOST, b"")

    def knows_ids(self, partition: int, since_ms: int) -> bool:
        """Return whether the partition's put id history is complete since `since_ms`."""
        lost = self._lost
        return not lost or since_ms > max(lost.get(ALL_PARTITIONS, -1), lost.get(partition, -1))

    def remember(self, put_id: bytes, partition: int) -> None:
        """Keep the id of a superseded put, durably, for twice the longest deadline."""
        self.remember_all((put_id,), partition, b"")

    def remember_all(self, put_ids: Iterable[bytes], partition: int, skey: bytes) -> None:
        """Remember the put ids that one row superseded. `skey` identifies it if it is local.

        The ids are valid only while that row exists. If it is lost before it replicates, the value
        it replaced is the latest again and must be kept.
        """
        superseded = self.superseded_ids
        for put_id in put_ids:
            if put_id not in superseded:
                self._note(put_id, partition, self._now + self._memory_ms)
                self._store.put(IDS, put_id, partition.to_bytes(2, "big") + skey)
                if len(superseded) > self._config.ids_max:
                    self.forget_due_ms = 0

    def ids_of(self, partition_ids: Collection[int]) -> dict[int, list[bytes]]:
        """The superseded put ids that a new replica needs, per partition.

        A full pass takes 50 ms and a restarted node asks twice a second, so the grouping is cached
        and updated incrementally.
        """
        superseded, most = self.superseded_ids, TOLD_MAX // max(1, len(partition_ids))
        by_partition = self._by_partition
        if by_partition is None:
            by_partition = self._by_partition = {}
            self._by_partition_ms = self._now
            for put_id, due in superseded.items():
                by_partition.setdefault(due & PARTITION_MASK, []).append(put_id)
        latest = {
            partition: islice(reversed(by_partition.get(partition, ())), most)
            for partition in partition_ids
        }
        return {
            partition: [put_id for put_id in ids if put_id in superseded]
            for partition, ids in latest.items()
        }

    def revive(self, put_id: bytes) -> None:
        """Unmark a put that only appeared superseded because a dot was reused."""
        if self.superseded_ids.pop(put_id, None) is not None:
            self.stats["ids_revived"] += 1
            self._store.delete(IDS, put_id)

    def doubt_ids(self, skey: bytes) -> None:
        """Forget the put ids that a lost row superseded."""
        for put_id in [put_id for put_id, value in self._store.scan(IDS) if value[2:] == skey]:
            self.revive(put_id)
        self._doubt_loose([partition_of_storage_key(skey)])

    def doubt_ids_between(
        self, start: bytes, end: bytes | None, partition_ids: Collection[int]
    ) -> None:
        """Forget the put ids superseded by lost rows in a key range within `partition_ids`."""
        for put_id, value in list(self._store.scan(IDS)):
            skey = value[2:]
            inside = start <= skey and (end is None or skey < end)
            if skey and inside and not self._has_row(skey):
                self.revive(put_id)
        self._doubt_loose(partition_ids)

    def _doubt_loose(self, partition_ids: Collection[int]) -> None:
        for put_id in [
            put_id for put_id, partition in self._loose.items() if partition in partition_ids
        ]:
            del self._loose[put_id]
            self.revive(put_id)

    def restore_ids(self, start: bytes, end: bytes | None) -> None:
        """Rewrite lost put ids whose rows are known, so duplicates stay hidden after a restart."""
        left = {put_id: None for put_id, _ in self._store.scan(IDS, start, end)}

        def is_lost(put_id: bytes) -> bool:
            return start <= put_id and (end is None or put_id < end) and put_id not in left

        for put_id in filter(is_lost, self.superseded_ids):
            self._loose[put_id] = self.superseded_ids[put_id] & PARTITION_MASK
        for put_id, skey in self._ghosts.items():
            if is_lost(put_id) and self._has_row(skey):
                self._loose.pop(put_id, None)
                if put_id not in self.superseded_ids:
                    self._note(put_id, partition_of_storage_key(skey), self._now + self._memory_ms)
                self._store.put(IDS, put_id, skey_prefix(skey) + skey)

    def hold_ids(self) -> None:
        """Extend retention while a node is down, because it may return with a superseded put."""
        self._hold_ids_ms = self._now + self._memory_ms

    def forget_ids(self) -> None:
        """Drop put ids that have expired or exceed `ids_max`. Call at `forget_due_ms`."""
        superseded, now = self.superseded_ids, self._now
        surplus = len(superseded) - self._config.ids_max
        left = max(FORGOTTEN_MIN, len(superseded) * FORGET_EVERY_MS // self._memory_ms, surplus)
        self.forget_due_ms = now + self._memory_ms
        if self._lost and max(self._lost.values()) <= now - self._memory_ms:
            self._lost.clear()  # any retry from that time has timed out
            self._store.delete(META, LOST)
        if self._by_partition is not None and now - self._by_partition_ms >= self._memory_ms:
            self._by_partition = None
        terms, ghosts, loose, delete = self._terms, self._ghosts, self._loose, self._store.delete
        while terms:
            due_ms, ids = terms[0]
            is_old = now >= max(due_ms, self._hold_ids_ms)
            if not is_old and surplus <= 0:
                self.forget_due_ms = max(due_ms, self._hold_ids_ms)
                break
            if not left:
                self.forget_due_ms = now + FORGET_EVERY_MS
                break
            share = left if is_old else min(left, surplus)
            terms.popleft()
            if share < len(ids):
                terms.appendleft((due_ms, ids[share:]))
            for put_id in ids[:share]:
                due = superseded.get(put_id, 0)
                if due >> PARTITION_BITS != due_ms:
                    continue  # revived, and possibly superseded again since
                left -= 1
                surplus -= 1
                if now < due_ms:
                    self.lose_ids()
                del superseded[put_id]
                if loose:
                    loose.pop(put_id, None)
                if put_id in ghosts and self._haunts(put_id):
                    self.stats["ids_kept_for_a_row"] += 1
                    self._note(put_id, due & PARTITION_MASK, now + self._memory_ms)
                else:
                    delete(IDS, put_id)
        if len(superseded) > self._config.ids_max:
            self.forget_due_ms = 0  # the excess consists of ids that rows still hold

    def retain_while_stored(self, put_id: bytes, skey: bytes) -> None:
        """Retain a superseded put id for as long as a row contains it, to keep it hidden."""
        if self._ghosts.get(put_id) != skey:
            self._ghosts[put_id] = skey
            self._store.put(META, GHOST + put_id, skey)

    def _haunts(self, put_id: bytes) -> bool:
        skey = self._ghosts[put_id]
        if put_id in dvv.ids_of(dvv.decode(self._read_object(skey))):
            return True
        del self._ghosts[put_id]
        self._store.delete(META, GHOST + put_id)
        return False

    def next_due_ms(self) -> int | None:
        """Return when the next batch of ids expires, or None if there are none."""
        if not self.superseded_ids:
            return None
        due_ms = max(self._terms[0][0], self._hold_ids_ms)
        return max(due_ms + FORGET_LATE_MS, self.forget_due_ms)
