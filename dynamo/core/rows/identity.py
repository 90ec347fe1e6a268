"""A store's vector clock actors, and which of its partitions are synced.

An actor is a 6-byte prefix derived from (store incarnation, partition, generation), plus 6 random
bytes. A write continues this store's actor if the row has one, and otherwise draws new random bytes
(D3). A store that has lost or deleted a row therefore never continues its old counter, unless it
recorded that counter when it purged the row (see `retired_actors`).

For example, fallback node S writes v1 as (s1,1), delivers the hint and deletes it. If its next
write were (s1,2), it would supersede the unread v1. It uses (s2,1), so v1 remains as a sibling.

A row can also be rolled back, by losing unsynced writes or restoring an old directory. Its counter
may then be lower than peers have seen. The whole generation is therefore retired when:

    - the store is new, or was shut down uncleanly with unsynced writes;
    - the machine or disk failed during a commit whose objects peers may have received (N1);
    - the node must serve before enough peers confirm that its disk is current (`rollback`);
    - peers remember a later boot of this node than its disk does;
    - an incoming clock or context has a higher counter for a local actor than the row does, and
      no purge can explain that;
    - a record in the partition is corrupt, or rows are lost or have reappeared (see `lost_rows`).

Sources: riak_kv#679, #1094, #1643 (actor reuse).
"""

from __future__ import annotations

from hashlib import blake2b

import msgspec

from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import META
from dynamo.core.rows.put_ids import PutIds
from dynamo.core.rows.retired_actors import RetiredActors
from dynamo.core.rows.trust import DiskTrust

PREFIX_BYTES = 6  # the part of an actor that identifies its store and partition
FORMER_MAX = 8
BEGAN_EMPTY = b"began empty"

Incarnation = tuple[bytes, dict[int, int]]  # an incarnation, and its actor generation per partition


def _prefix(incarnation: bytes, partition: int, generation: int) -> bytes:
    name = b"%d/%d" % (partition, generation)
    return blake2b(name, digest_size=PREFIX_BYTES, key=incarnation).digest()


class ReplicaIdentity:
    """A replica's actors, boot number and per-partition sync flags."""

    def __init__(self, context: NodeContext, ids: PutIds) -> None:
        self._config = context.config
        self._store = context.store
        self._rng = context.rng
        self.turn = context.turn
        self.events = context.events
        self.stats = context.stats
        self._ids = ids
        self._prefixes: dict[int, bytes] = {}
        self._to_resync: dict[int, None] = {}  # partitions that became unsynced in this step
        self.has_work = False  # `_to_resync` has entries, or the first new data was just stored
        self.trust = DiskTrust()
        # Unsynced partitions that count toward R at an operator's request (see `sync_status`).
        self.served_unsynced: set[int] = set()
        self.lost_prefixes: dict[bytes, None] = {}  # of actors whose rows were lost from disk
        self._new_incarnations = 0  # begun in this run
        self.retired_actors = RetiredActors(context.store)
        self._open()

    def _open(self) -> None:
        get, put = self._store.get, self._store.put
        self.boot = int.from_bytes(get(META, b"boot") or b"", "big") + 1
        put(META, b"boot", self.boot.to_bytes(8, "big"))
        whole = (self._config.partitions + 7) // 8
        self._synced = bytearray(whole)
        self._incarnation = get(META, b"incarnation") or b""
        self._retired: dict[int, int] = msgspec.msgpack.decode(
            get(META, b"retired") or b"\x80", type=dict[int, int]
        )
        self._former = msgspec.msgpack.decode(
            get(META, b"former") or b"\x90", type=list[Incarnation]
        )
        # A persistent store that started empty.
        self.is_new = not self._incarnation and self._store.durability != "memory"
        self.began_empty = get(META, BEGAN_EMPTY) is not None
        if not self._incarnation or self._store.unclean:
            self.reset()
        elif self._store.may_have_lost_unsynced or self._store.undeleted:
            self.new_incarnation()
        self._synced = bytearray(get(META, b"synced") or bytes(whole))
        assert len(self._synced) == whole, "the number of partitions is fixed for a store's life"

    def reset(self) -> None:
        """Retire all actors and mark all partitions unsynced.

        After losing writes, this store could reuse a dot that a peer holds, and it cannot know what
        it is missing.
        """
        self.new_incarnation()
        self.trust.has_new_actors = True
        self.served_unsynced.clear()
        self._synced = bytearray(len(self._synced))
        self._store.put(META, b"synced", bytes(self._synced))

    def new_incarnation(self) -> None:
        """Start a new incarnation with new actors, and mark the put id history incomplete."""
        if self._incarnation:
            self._remember([(self._incarnation, self._retired), *self._former][:FORMER_MAX])
        self._incarnation = self._rng.randbytes(16)
        self._new_incarnations += 1
        self._ids.mark_incomplete()
        self._retired = {}
        self._prefixes.clear()
        self._store.put(META, b"incarnation", self._incarnation)
        self._store.put(META, b"retired", msgspec.msgpack.encode(self._retired))

    def forget_former(self) -> None:
        """Forget earlier incarnations: if this disk is a clone, they belong to the original."""
        self._remember([])

    def _remember(self, former: list[Incarnation]) -> None:
        self._former = former
        self._store.put(META, b"former", msgspec.msgpack.encode(former))

    def roll_back(self) -> None:
        """Recover from a rollback by replacing all actors and resyncing every partition."""
        self.reset()
        self._to_resync.update(dict.fromkeys(range(self._config.partitions)))

    def record_empty_start(self) -> None:
        """Record that this store replaced a member's lost one, rather than being a first one."""
        self.began_empty = True
        self._store.put(META, BEGAN_EMPTY, b"")

    def set_boot(self, boot: int) -> None:
        """Raise and store the boot number (see `rollback`)."""
        self.boot = boot
        self._store.put(META, b"boot", boot.to_bytes(8, "big"))

    @property
    def incarnation(self) -> bytes:
        """16 bytes that change whenever the store may have lost data."""
        return bytes(self._incarnation)

    def prefix(self, partition: int) -> bytes:
        """The 6-byte prefix of this store's current actors for a partition."""
        known = self._prefixes.get(partition)
        if known is None:
            generation = self._retired.get(partition, 0)
            known = self._prefixes[partition] = _prefix(self._incarnation, partition, generation)
        return known

    def is_own(self, partition: int, actor: bytes) -> bool:
        """Return whether an actor, current or retired, belongs to this store for the partition."""
        return actor.startswith(self._own_prefixes(partition, 1 + FORMER_MAX))

    def new_prefixes(self, partition: int) -> tuple[bytes, ...]:
        """The prefixes of a partition's actors that cannot have written before this run."""
        return self._own_prefixes(partition, self._new_incarnations)

    def _own_prefixes(self, partition: int, incarnations: int) -> tuple[bytes, ...]:
        latest = [(self._incarnation, self._retired), *self._former][:incarnations]
        return tuple(
            _prefix(incarnation, partition, generation)
            for incarnation, retired in latest
            for generation in range(retired.get(partition, 0) + 1)
        )

    def retire(self, partition: int, why: str) -> None:
        """Permanently retire the partition's current actors and log the reason."""
        self.begin_generation(partition)
        self.stats["actors_retired"] += 1
        self.events.append(("actor retired", partition, why))

    def begin_generation(self, partition: int) -> None:
        """Switch to new actors for a partition without logging an event."""
        self.retired_actors.forget(self.prefix(partition))
        self._retired[partition] = self._retired.get(partition, 0) + 1
        self._store.put(META, b"retired", msgspec.msgpack.encode(self._retired))
        self._prefixes.pop(partition, None)

    def synced(self, partition: int) -> bool:
        """Return whether the partition has synced since it last could have missed data."""
        return bool(self._synced[partition >> 3] & 1 << (partition & 7))

    def counts_toward_r(self, partition: int) -> bool:
        """Return whether this replica's responses for the partition count toward R."""
        return self.trust.confirmed and bool(self._synced[partition >> 3] & 1 << (partition & 7))

    def serves_reads(self, partition: int) -> bool:
        """Like `counts_toward_r`, with an operator's override. Votes and purges must not use it."""
        return self.counts_toward_r(partition) or (
            partition in self.served_unsynced and self.trust.confirmed
        )

    @property
    def serves_any_reads(self) -> bool:
        """Whether `serves_reads` holds for some partition."""
        return self.trust.confirmed and (any(self._synced) or bool(self.served_unsynced))

    def mark_unsynced(self, partition: int) -> None:
        """Mark a partition unsynced in memory. `set_synced` persists the flag."""
        self._synced[partition >> 3] &= ~(1 << (partition & 7))
        self._to_resync[partition] = None
        self.served_unsynced.discard(partition)
        self.has_work = self.turn.awake = True

    @property
    def synced_partitions(self) -> bytes:
        """The sync flags as a bitmap, with partition 0 in the lowest bit of the first byte."""
        return bytes(self._synced)

    def set_synced(self, partition: int, synced: bool) -> None:
        self.served_unsynced.discard(partition)
        if synced and partition not in self._to_resync:  # an earlier sync does not count
            self._synced[partition >> 3] |= 1 << (partition & 7)
        else:
            self._synced[partition >> 3] &= ~(1 << (partition & 7))
        self._store.put(META, b"synced", bytes(self._synced))

    def resync(self, partition: int) -> None:
        """Mark a partition as unsynced and queue it for anti-entropy."""
        if self.synced(partition) or partition in self.served_unsynced:
            self.set_synced(partition, False)
        self._to_resync[partition] = None

    def forget(self, partition: int) -> None:
        """Clear the sync state of a partition that this node has dropped."""
        self._to_resync.pop(partition, None)
        self.set_synced(partition, False)

    def forget_all(self) -> None:
        """Clear the sync state of every partition."""
        self._to_resync.clear()
        self.served_unsynced.clear()
        self._synced = bytearray(len(self._synced))
        self._store.put(META, b"synced", bytes(self._synced))

    def take_unsynced(self) -> list[int]:
        """The partitions that became unsynced since the last call."""
        self.has_work = False
        unsynced = list(self._to_resync)
        self._to_resync.clear()
        return unsynced
