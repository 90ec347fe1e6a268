"""Remembers superseded put ids, so that retries and duplicate dots do not restore old values (D5).

An id is stored in the transaction of the row that superseded it. It is kept for twice the longest
deadline, and for as long as a row still contains it. No id expires while a member is down or has
hints, nor until the anti-entropy that follows has ended.

Beyond `ids_max`, the oldest ids are evicted, but those of resent puts last: only these puts can
have a second dot. A resent put is recorded by its *marker*, a second id that is derived from its
own and belongs to no put. Markers are stored, replicated and counted like superseded ids.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable
from itertools import chain, islice

from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import HINTS, IDS, META, OBJECTS
from dynamo.core.base.storage_keys import partition_of_storage_key, partition_prefix_of
from dynamo.core.values import dvv
from dynamo.core.values.records import digest

PUT_ID_BYTES = 16
EXPIRE_DELAY_MS = 250  # delay that lets an idle node expire many ids in one wakeup
PARTITION_BITS = 16
PARTITION_MASK = (1 << PARTITION_BITS) - 1
LOST = b"ids lost"  # META key, present if ids were lost recently, even before a restart
STILL_STORED_PREFIX = b"ghost/"  # in META: put id -> key of the row that still holds a dot of it
ALL_PARTITIONS = -1
LISTED = b"ids listed"  # META key: a wall time, and ids that were superseded before it
LISTED_MAX = 100_000
# The interval between expiry batches, and their minimum size. A batch is just large enough to keep
# up: the interval's fraction of the retention period, times all ids. Ids that arrive together
# expire together, and dropping 40,000 in one step blocked clients for 167 ms. Each batch is a
# commit, so a shorter interval would use CPU long after the last client request.
EXPIRE_EVERY_MS = 100
EXPIRE_BATCH_MIN = 32
GROUP_IDS_MAX = 1_024  # per entry of `_by_expiry`, which is copied when some of its ids expire
CHECKED_IDS_MAX = 1_000  # at an ordinary startup, see `load_ids`
IDS_PER_RESPONSE_MAX = 50_000  # to a new replica; each partition's latest are sent
MARKER_PREFIX = b"\xffresent\xff"
SYNC_CHECK_MS = 1_000  # between checks whether the anti-entropy after an outage has ended
EVENT_EVERY_MS = 600_000  # between log events about evictions

# Ids grouped by expiry time, oldest first. May include ids that were already dropped.
ExpiryQueue = deque[tuple[int, list[bytes]]]


def marker_of(put_id: bytes) -> bytes:
    """The id whose presence among the superseded ids means that this put was resent."""
    return MARKER_PREFIX + digest(put_id)[: PUT_ID_BYTES - len(MARKER_PREFIX)]


def is_marker(put_id: bytes) -> bool:
    """Whether an id is the marker of a resent put."""
    return put_id.startswith(MARKER_PREFIX)


class PutIds:
    """A store's superseded put ids, which are kept in `superseded_ids`."""

    def __init__(self, context: NodeContext, read_object: Callable[[bytes], bytes]) -> None:
        self._config = context.config
        self._store = context.store
        self.stats = context.stats
        self._events = context.events
        self._next_event_ms: dict[str, int] = {}
        self._memory_ms = context.config.id_memory_ms
        self._read_object = read_object  # storage key -> the stored object, or b""
        self.now_ms = 0  # of the current step
        # put id -> expiry time << PARTITION_BITS | partition
        self.superseded_ids: dict[bytes, int] = {}
        # Each id is in one of these queues. Eviction moves those of resent puts to the second.
        self._by_expiry: ExpiryQueue = deque()
        self._resent: ExpiryQueue = deque()
        # Partition -> its ids, oldest first, possibly including dropped ones. Built on demand.
        self._by_partition: dict[int, list[bytes]] | None = None
        self._by_partition_ms = 0  # when `_by_partition` was built
        self._hold_ids_ms = 0  # no id expires before this time
        self._dropped_ms = -1  # when the newest id that has been dropped was superseded
        self._awaits_sync = False  # `is_syncing` has not been false since retention was extended
        self.is_syncing: Callable[[], bool] = lambda: False  # whether replicas are known to differ
        self.on_hidden: Callable[[bytes], None] = lambda storage_key: None  # set by `hints`
        self.expire_due_ms = 0  # when `expire` is next due
        # Partition or ALL_PARTITIONS -> when its ids were last lost: with the disk, with a row, to
        # `ids_max`, or because a put went to another node. LOST is on disk while this is not empty.
        self._lost: dict[int, int] = {}
        self._still_stored: dict[bytes, bytes] = {}  # superseded id still in a row -> storage key
        # Superseded id lost from disk -> partition. The row that superseded it is unknown.
        self._without_row: dict[bytes, int] = {}

    def load_ids(self, now_ms: int) -> None:
        """Load the stored put ids and restart their retention period.

        An id must not outlive a lost row. A reported loss removes such ids (`forget_for_range`), so
        all rows are looked up only if the store may have lost some without knowing which.
        """
        due = now_ms + self._memory_ms
        is_suspect = self._store.unclean or self._store.undeleted
        # The loss happened during startup or in an earlier run, so assume that it is recent. A
        # store that wrongly considers its ids complete could apply an increment twice (T4).
        if self._store.get(META, LOST) is not None:
            self._lost = {ALL_PARTITIONS: now_ms}
        for number, (put_id, value) in enumerate(self._store.scan(IDS)):
            is_checked = is_suspect or number < CHECKED_IDS_MAX
            if is_checked and len(value) > 2 and not self._has_row(value[2:]):
                self._store.delete(IDS, put_id)
                self.stats["ids_without_a_row"] += 1
                continue
            self._index(put_id, int.from_bytes(value[:2], "big"), due)
        # Without these, ids that rows still hold would expire after a restart, and replaced or
        # deleted values would reappear.
        still_stored = self._store.scan(
            META, STILL_STORED_PREFIX, STILL_STORED_PREFIX + b"\xff" * 17
        )
        self._still_stored = {
            key[len(STILL_STORED_PREFIX) :]: storage_key for key, storage_key in still_stored
        }

    def expire_by_wall_clock(self, wall_ms: int) -> None:
        """Drop the ids of earlier runs that are old enough, and list the others for a later run.

        Otherwise a node that only runs briefly would never drop any. This is for a sole member,
        whose ids serve only the retries of clients.
        """
        listed = self._store.get(META, LISTED) or b""
        if listed and abs(wall_ms - int.from_bytes(listed[:8], "big")) < self._memory_ms:
            return
        for at in range(8, len(listed), PUT_ID_BYTES):
            put_id = listed[at : at + PUT_ID_BYTES]
            if put_id not in self._still_stored and put_id in self.superseded_ids:
                del self.superseded_ids[put_id]
                self._store.delete(IDS, put_id)
        ids = [x for x in islice(self.superseded_ids, LISTED_MAX) if len(x) == PUT_ID_BYTES]
        if ids or listed:
            self._store.put(
                META, LISTED, wall_ms.to_bytes(8, "big") + b"".join(ids) if ids else b""
            )

    def _index(
        self, put_id: bytes, partition: int, due_ms: int, queue: ExpiryQueue | None = None
    ) -> None:
        self.superseded_ids[put_id] = due_ms << PARTITION_BITS | partition
        _enqueue(self._by_expiry if queue is None else queue, put_id, due_ms)
        if self._by_partition is not None:
            self._by_partition.setdefault(partition, []).append(put_id)

    def _has_row(self, storage_key: bytes) -> bool:
        return any(self._store.get(space, storage_key) is not None for space in (OBJECTS, HINTS))

    def mark_incomplete(self, partition: int = ALL_PARTITIONS) -> None:
        """Record that put ids were lost, so an unknown id may still have been applied."""
        if not self._lost:
            self._store.put(META, LOST, b"")
        self._lost[partition] = self.now_ms

    def mark_incomplete_in_memory(self) -> None:
        """Like `mark_incomplete`, without writing. Call `persist_incomplete` once that is
        possible.
        """
        self._lost[ALL_PARTITIONS] = self.now_ms

    def persist_incomplete(self) -> None:
        """Persist the fact that put ids were lost."""
        self._store.put(META, LOST, b"")

    def is_complete_since(self, partition: int, since_ms: int) -> bool:
        """Return whether the partition's put id history is complete since `since_ms`."""
        lost = self._lost
        return not lost or since_ms > max(lost.get(ALL_PARTITIONS, -1), lost.get(partition, -1))

    def remember(self, put_id: bytes, partition: int) -> None:
        """Keep the id of a superseded put, durably, for twice the longest deadline."""
        self.remember_all((put_id,), partition, b"")

    def remember_all(self, put_ids: Iterable[bytes], partition: int, storage_key: bytes) -> None:
        """Remember the put ids that one row superseded. `storage_key` identifies it if it is local.

        The ids are valid only while that row exists. If it is lost before it replicates, the value
        it replaced is the latest again and must be kept.
        """
        superseded = self.superseded_ids
        for put_id in put_ids:
            if put_id not in superseded:
                self._index(put_id, partition, self.now_ms + self._memory_ms)
                self._store.put(IDS, put_id, partition.to_bytes(2) + storage_key)
                if len(superseded) > self._config.ids_max:
                    self.expire_due_ms = 0

    def may_be_superseded(self, put_id: bytes, stored_ms: int) -> bool:
        """Whether a put of this run is superseded, or its id may have been dropped since."""
        return put_id in self.superseded_ids or self._dropped_ms >= stored_ms

    def is_resent(self, put_id: bytes) -> bool:
        """Whether an id belongs to a put that is known to have been resent, or is its marker."""
        return is_marker(put_id) or marker_of(put_id) in self.superseded_ids

    def ids_of(self, partition_ids: Collection[int]) -> dict[int, list[bytes]]:
        """The superseded put ids that a new replica needs, per partition.

        A full pass takes 50 ms and a restarted node asks twice a second, so the grouping is cached
        and updated incrementally.
        """
        superseded, most = self.superseded_ids, IDS_PER_RESPONSE_MAX // max(1, len(partition_ids))
        by_partition = self._by_partition
        if by_partition is None:
            by_partition = self._by_partition = {}
            self._by_partition_ms = self.now_ms
            for put_id, due in superseded.items():
                by_partition.setdefault(due & PARTITION_MASK, []).append(put_id)
        resent: dict[int, list[bytes]] = {}  # the oldest ids, which eviction has spared
        for _, ids in self._resent if partition_ids else ():
            for put_id in ids:
                resent.setdefault(superseded.get(put_id, 0) & PARTITION_MASK, []).append(put_id)
        latest = {
            x: islice(chain(resent.get(x, ()), reversed(by_partition.get(x, ()))), most)
            for x in partition_ids
        }
        return {
            partition: [put_id for put_id in dict.fromkeys(ids) if put_id in superseded]
            for partition, ids in latest.items()
        }

    def revive(self, put_id: bytes) -> None:
        """Unmark a put that only appeared superseded because a dot was reused."""
        if self.superseded_ids.pop(put_id, None) is not None:
            self.stats["ids_revived"] += 1
            self._store.delete(IDS, put_id)

    def forget_for_row(self, storage_key: bytes) -> None:
        """Forget the put ids that a lost row superseded."""
        partition_ids = [partition_of_storage_key(storage_key)]
        for put_id, row_key in self._rows_of_ids(partition_ids):
            if row_key == storage_key:
                self.revive(put_id)
        self._forget_without_row(partition_ids)

    def forget_for_range(
        self, start: bytes, end: bytes | None, partition_ids: Collection[int]
    ) -> None:
        """Forget the put ids superseded by lost rows in a key range within `partition_ids`."""
        for put_id, storage_key in self._rows_of_ids(partition_ids):
            inside = start <= storage_key and (end is None or storage_key < end)
            if storage_key and inside and not self._has_row(storage_key):
                self.revive(put_id)
        self._forget_without_row(partition_ids)

    def _rows_of_ids(self, partition_ids: Collection[int]) -> list[tuple[bytes, bytes]]:
        """Return these partitions' ids, each with the key of the row that superseded it, or b""."""
        return [
            (put_id, (self._store.get(IDS, put_id) or b"")[2:])
            for put_id, due in self.superseded_ids.items()
            if due & PARTITION_MASK in partition_ids
        ]

    def _forget_without_row(self, partition_ids: Collection[int]) -> None:
        for put_id in [
            put_id for put_id, partition in self._without_row.items() if partition in partition_ids
        ]:
            del self._without_row[put_id]
            self.revive(put_id)

    def restore_ids(self, start: bytes, end: bytes | None) -> None:
        """Rewrite lost put ids whose rows are known, so duplicates stay hidden after a restart."""
        left = {put_id: None for put_id, _ in self._store.scan(IDS, start, end)}

        def is_lost(put_id: bytes) -> bool:
            return start <= put_id and (end is None or put_id < end) and put_id not in left

        for put_id in filter(is_lost, self.superseded_ids):
            self._without_row[put_id] = self.superseded_ids[put_id] & PARTITION_MASK
        for put_id, storage_key in self._still_stored.items():
            if is_lost(put_id) and self._has_row(storage_key):
                self._without_row.pop(put_id, None)
                if put_id not in self.superseded_ids:
                    self._index(
                        put_id, partition_of_storage_key(storage_key), self.now_ms + self._memory_ms
                    )
                self._store.put(IDS, put_id, partition_prefix_of(storage_key) + storage_key)

    def extend_retention(self) -> None:
        """Extend retention while a node is down or has hints, which may hold a superseded put."""
        self._hold_ids_ms = self.now_ms + self._memory_ms
        self._awaits_sync = True

    def expire(self) -> None:
        """Drop put ids that have expired or exceed `ids_max`. Call at `expire_due_ms`."""
        superseded, now = self.superseded_ids, self.now_ms
        surplus = len(superseded) - self._config.ids_max
        left = max(EXPIRE_BATCH_MIN, len(superseded) * EXPIRE_EVERY_MS // self._memory_ms, surplus)
        if self._lost and max(self._lost.values()) <= now - self._memory_ms:
            self._lost.clear()  # any retry from that time has timed out
            self._store.delete(META, LOST)
        if self._by_partition is not None and now - self._by_partition_ms >= self._memory_ms:
            self._by_partition = None
        if self._awaits_sync and now >= self._hold_ids_ms:
            self._awaits_sync = self.is_syncing()
            if self._awaits_sync:
                self._hold_ids_ms = now + SYNC_CHECK_MS
        while max(left, surplus) > 0 and (queue := self._next_queue(surplus)):
            is_expired, count = now >= self._head_due_ms(queue), len(superseded)
            limit = max(left, surplus) if is_expired else surplus
            dropped = self._drop_from(queue, limit, is_expired)
            left -= dropped
            # An id that a row holds moves to the end of `_resent`, and counts only from there.
            is_last_resort = queue is self._resent and not is_expired
            surplus -= dropped if is_last_resort else count - len(superseded)
        due_ms = self._first_due_ms() or now + self._memory_ms
        self.expire_due_ms = due_ms if due_ms > now else now + EXPIRE_EVERY_MS
        if self.has_surplus:
            self.expire_due_ms = 0  # the excess consists of ids that rows still hold

    @property
    def has_surplus(self) -> bool:
        """Whether there are more than `ids_max` ids. Even a paused node then evicts some."""
        return len(self.superseded_ids) > self._config.ids_max

    def _head_due_ms(self, queue: ExpiryQueue) -> int:
        return max(queue[0][0], self._hold_ids_ms)

    def _first_due_ms(self) -> int:
        """When the first id expires, or 0 if there is none."""
        queues = self._by_expiry, self._resent
        return min([self._head_due_ms(queue) for queue in queues if queue], default=0)

    def _next_queue(self, surplus: int) -> ExpiryQueue | None:
        """The queue to drop ids from: expired ones go first, and those of resent puts last."""
        for queue in self._by_expiry, self._resent:
            if queue and self.now_ms >= self._head_due_ms(queue):
                return queue
        return (self._by_expiry or self._resent) if surplus > 0 else None

    def _drop_from(self, queue: ExpiryQueue, limit: int, is_expired: bool) -> int:
        """Drop up to `limit` ids of the first group. Return how many, with those that rows hold."""
        superseded, dropped = self.superseded_ids, 0
        due_ms, ids = queue.popleft()
        if limit < len(ids):
            queue.appendleft((due_ms, ids[limit:]))
        for put_id in ids[:limit]:
            due = superseded.get(put_id, 0)
            if due >> PARTITION_BITS != due_ms:
                continue  # revived, and possibly superseded again since
            if not is_expired and queue is self._by_expiry and self.is_resent(put_id):
                _enqueue(self._resent, put_id, due_ms)
                continue
            dropped += 1
            if self.now_ms < due_ms:
                self.mark_incomplete()
            del superseded[put_id]
            if self._without_row:
                self._without_row.pop(put_id, None)
            if put_id in self._still_stored and self._is_still_stored(put_id):
                self.stats["ids_kept_for_a_row"] += 1
                renewed_ms = self.now_ms + self._memory_ms
                self._index(put_id, due & PARTITION_MASK, renewed_ms, self._resent)
                continue
            self._store.delete(IDS, put_id)
            self._dropped_ms = max(self._dropped_ms, due_ms - self._memory_ms)
            if not is_expired and not is_marker(put_id):
                self._report_eviction(queue is self._resent)
        return dropped

    def _report_eviction(self, is_resent: bool) -> None:
        self.stats["ids_evicted"] += 1
        if is_resent:
            self.stats["resent_ids_evicted"] += 1
        event = "resent put ids evicted" if is_resent else "put ids evicted"
        if self.now_ms >= self._next_event_ms.get(event, 0):
            self._next_event_ms[event] = self.now_ms + EVENT_EVERY_MS
            self._events.append((event, str(self._config.ids_max)))

    def retain_while_stored(self, put_id: bytes, storage_key: bytes) -> None:
        """Retain a superseded put id for as long as a row contains it, to keep it hidden."""
        if self._still_stored.get(put_id) != storage_key:
            self._still_stored[put_id] = storage_key
            self._store.put(META, STILL_STORED_PREFIX + put_id, storage_key)
            self.on_hidden(storage_key)

    def hidden_in(self, obj: bytes) -> list[bytes]:
        """The ids of the values that a stored object holds, but that readers do not see."""
        ids = dvv.ids_of(dvv.decode(obj)) if self._still_stored else ()
        return [x for x in ids if x in self._still_stored and x in self.superseded_ids]

    def rows_with_hidden_values(self, limit: int) -> list[bytes]:
        """The storage keys of up to `limit` rows that may hold a value of a superseded put."""
        return list(dict.fromkeys(islice(self._still_stored.values(), limit)))

    def _is_still_stored(self, put_id: bytes) -> bool:
        storage_key = self._still_stored[put_id]
        if put_id in dvv.ids_of(dvv.decode(self._read_object(storage_key))):
            return True
        del self._still_stored[put_id]
        self._store.delete(META, STILL_STORED_PREFIX + put_id)
        return False

    def next_due_ms(self) -> int | None:
        """Return when the next batch of ids expires, or None if there are none."""
        if not self.superseded_ids:
            return None
        return max(self._first_due_ms() + EXPIRE_DELAY_MS, self.expire_due_ms)


def _enqueue(queue: ExpiryQueue, put_id: bytes, due_ms: int) -> None:
    if queue:
        last_ms, ids = queue[-1]
        if last_ms == due_ms and len(ids) < GROUP_IDS_MAX:
            ids.append(put_id)
            return
    queue.append((due_ms, [put_id]))
