"""A store's vector clock actors.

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
from dynamo.core.base.trust import (
    DISK_REPLACED,
    EXPECTED_EMPTY,
    FOUND_EMPTY,
    LATER_RUN,
    UNCLEAN_STOP,
    WRITES_MISSED,
    Transition,
)
from dynamo.core.rows.put_ids import PutIds
from dynamo.core.rows.retired_actors import RetiredActors

PREFIX_BYTES = 6  # the part of an actor that identifies its store and partition
FORMER_MAX = 8
BEGAN_EMPTY = b"began empty"

Incarnation = tuple[bytes, dict[int, int]]  # an incarnation, and its actor generation per partition


def _prefix(incarnation: bytes, partition: int, generation: int) -> bytes:
    name = b"%d/%d" % (partition, generation)
    return blake2b(name, digest_size=PREFIX_BYTES, key=incarnation).digest()


class ReplicaIdentity:
    """A replica's actors and boot number."""

    def __init__(self, context: NodeContext, ids: PutIds) -> None:
        self._store = context.store
        self._turn = context.turn
        self._rng = context.rng
        self.events = context.events
        self.stats = context.stats
        self._trust = context.trust
        self._ids = ids
        self._prefixes: dict[int, bytes] = {}
        self.lost_prefixes: dict[bytes, None] = {}  # of actors whose rows were lost from disk
        self._new_incarnations = 0  # begun in this run
        self.rollback_ms = -1  # when it last found that it may have reused a dot
        self.retired_actors = RetiredActors(context.store)
        self._open()

    def _open(self) -> None:
        get, put = self._store.get, self._store.put
        self.boot = int.from_bytes(get(META, b"boot") or b"", "big") + 1
        put(META, b"boot", self.boot.to_bytes(8, "big"))
        self._incarnation = get(META, b"incarnation") or b""
        self._retired: dict[int, int] = msgspec.msgpack.decode(
            get(META, b"retired") or b"\x80", type=dict[int, int]
        )
        self._former = msgspec.msgpack.decode(
            get(META, b"former") or b"\x90", type=list[Incarnation]
        )
        self.began_empty = get(META, BEGAN_EMPTY) is not None
        if not self._incarnation:
            self.reset(FOUND_EMPTY)
            if self._store.durability == "memory":
                self._trust.report(EXPECTED_EMPTY)
        elif self._store.unclean:
            self.reset(UNCLEAN_STOP)
        elif self._store.may_have_lost_unsynced or self._store.undeleted:
            self.new_incarnation()

    def reset(self, cause: Transition) -> None:
        """Retire all actors and mark all partitions unsynced.

        After losing writes, this store could reuse a dot that a peer holds, and it cannot know what
        it is missing.
        """
        self.new_incarnation()
        self._trust.report(cause)
        self._trust.report_all(WRITES_MISSED)

    def new_incarnation(self) -> None:
        """Start a new incarnation with new actors, and mark the put id history incomplete."""
        if self._incarnation:
            self._remember([(self._incarnation, self._retired), *self._former][:FORMER_MAX])
        self._incarnation = self._rng.randbytes(16)
        self._new_incarnations += 1
        self.rollback_ms = self._turn.now_ms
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
        self.reset(LATER_RUN)
        self._trust.resync_all()

    def record_empty_start(self) -> None:
        """Record that this store replaced a member's lost one, rather than being a first one."""
        self._trust.report(DISK_REPLACED)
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

    @property
    def incarnations(self) -> list[bytes]:
        """The current incarnation, and the earlier ones that the store remembers."""
        return [self.incarnation, *(incarnation for incarnation, _ in self._former)]

    def prefix(self, partition: int) -> bytes:
        """The 6-byte prefix of this store's current actors for a partition."""
        known = self._prefixes.get(partition)
        if known is None:
            generation = self._retired.get(partition, 0)
            known = self._prefixes[partition] = _prefix(self._incarnation, partition, generation)
        return known

    def is_own(self, partition: int, actor: bytes) -> bool:
        """Return whether an actor, current or retired, belongs to this store for the partition."""
        return actor.startswith(self.known_prefixes(partition))

    def known_prefixes(self, partition: int) -> tuple[bytes, ...]:
        """The prefixes of a partition's current actors, and of the retired ones on record."""
        return self._own_prefixes(partition, 1 + FORMER_MAX)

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

    def retire_after_rollback(self, partition: int, why: str) -> None:
        """Like `retire`, if the actors may already have reused a dot."""
        self.rollback_ms = self._turn.now_ms
        self.retire(partition, why)

    def begin_generation(self, partition: int) -> None:
        """Switch to new actors for a partition without logging an event."""
        self.retired_actors.forget(self.prefix(partition))
        self._retired[partition] = self._retired.get(partition, 0) + 1
        self._store.put(META, b"retired", msgspec.msgpack.encode(self._retired))
        self._prefixes.pop(partition, None)
