"""The states that decide how far a node trusts its disk, and the transitions between them.

Detectors report events, and other components ask what they may do. There are four state machines:

    Disk        what is known about the disk's past      `identity`, `rollback`
    Phase       whether this process may serve           `duplicates`, `rollback`
    Rows        whether the stored rows may be used      `marks`
    Partition   whether a partition counts in reads      `sync_status`, `marks`, `lost_rows`

An event changes nothing in a state that is not one of its sources. The manual has a row for each
transition (internals/disk-trust.md). Membership is not here, because the ring decides it and not
the node (see `cluster_state` and `lineage`).

Sources: TigerBeetle's `Status`, h11's `_state`.
"""

from __future__ import annotations

from collections import Counter
from enum import Enum, auto
from typing import NamedTuple

from dynamo.core.base.spaces import META
from dynamo.core.base.store import Store
from dynamo.core.base.turn import Turn

_SYNCED_KEY = b"synced"  # in META: a bitmap, with partition 0 in the lowest bit of the first byte
_OUTDATED_KEY = b"outdated"  # in META: each partition's `freshness`, unless all are CURRENT

# The freshness of a replica, as it is stored and sent.
CURRENT, WAS_OUTDATED, IS_OUTDATED = range(3)


class Disk(Enum):
    """What this run knows about its disk. Only an INTACT one may continue its actors."""

    INTACT = auto()
    EMPTY = auto()  # it is not known yet whether that is expected
    NEW = auto()  # it is expected to be empty
    REPLACED = auto()  # it is empty, although the node was a member before
    UNCLEAN = auto()
    ROLLED_BACK = auto()


class Phase(Enum):
    """The progress of this process towards serving."""

    STARTING = auto()
    CLAIMING = auto()  # looking for another process with its name
    ASKING = auto()  # waiting for the boot numbers and purge marks of its peers
    ALONE = auto()  # serving with new actors, and still asking
    VERIFIED = auto()
    REFUSED = auto()  # a duplicate that has not served
    YIELDED = auto()  # a duplicate that has served


class Rows(Enum):
    """Whether this node's rows and hints may be read, written and sent."""

    IN_SERVICE = auto()
    WITHDRAWN = auto()  # some have missed a purge, and are not in quarantine yet


class Partition(Enum):
    """How complete this node's replica of a partition is known to be."""

    OUTDATED = auto()  # it missed a purge or is empty, and its rows are quarantined
    REINSTATED = auto()  # so did all other replicas. It has its rows back, and is still unsynced
    UNSYNCED = auto()
    OVERRIDDEN = auto()  # unsynced, but it counts in reads at an operator's request
    SYNCED = auto()


class Transition(NamedTuple):
    """An event, the states in which it has an effect, and the state that follows."""

    event: str
    sources: tuple[Enum, ...]
    target: Enum


TRANSITIONS: list[Transition] = []


def _on(event: str, sources: list[Enum], target: Enum) -> Transition:
    TRANSITIONS.append(Transition(event, tuple(sources), target))
    return TRANSITIONS[-1]


FOUND_EMPTY = _on("found empty", [Disk.INTACT], Disk.EMPTY)
EXPECTED_EMPTY = _on("expected empty", [Disk.EMPTY, Disk.REPLACED], Disk.NEW)
DISK_REPLACED = _on("disk replaced", [Disk.EMPTY], Disk.REPLACED)
UNCLEAN_STOP = _on("unclean stop", [Disk.INTACT], Disk.UNCLEAN)
LATER_RUN = _on("later run found", [Disk.INTACT], Disk.ROLLED_BACK)

NEW_ADDRESS = _on("new address", [Phase.STARTING], Phase.CLAIMING)
MUST_ASK = _on("may be outdated", [Phase.STARTING, Phase.CLAIMING], Phase.ASKING)
NEED_NOT_ASK = _on("nothing to ask", [Phase.STARTING, Phase.CLAIMING], Phase.VERIFIED)
PEERS_SILENT = _on("peers silent", [Phase.ASKING], Phase.ALONE)
PEERS_REPLIED = _on("peers replied", [Phase.ASKING, Phase.ALONE], Phase.VERIFIED)
DUPLICATE_AT_START = _on("duplicate at start", [Phase.CLAIMING, Phase.ASKING], Phase.REFUSED)
DUPLICATE_LATER = _on("duplicate while serving", [Phase.ALONE, Phase.VERIFIED], Phase.YIELDED)

QUARANTINE_NEEDED = _on("quarantine needed", [Rows.IN_SERVICE], Rows.WITHDRAWN)
QUARANTINE_COMPLETED = _on("quarantine completed", [Rows.WITHDRAWN], Rows.IN_SERVICE)

_SERVING: list[Enum] = [Partition.OVERRIDDEN, Partition.SYNCED]
WRITES_MISSED = _on("writes missed", _SERVING, Partition.UNSYNCED)
CORRUPTION = _on("corruption", _SERVING, Partition.UNSYNCED)
REPLICAS_CHANGED = _on("replicas changed", _SERVING, Partition.UNSYNCED)
PURGE_MISSED = _on(
    "purge missed", [Partition.REINSTATED, Partition.UNSYNCED, *_SERVING], Partition.OUTDATED
)
CURRENT_REPLICA = _on("current replica", [Partition.OUTDATED], Partition.UNSYNCED)
NO_CURRENT_REPLICA = _on("no current replica", [Partition.OUTDATED], Partition.REINSTATED)
OVERRIDE = _on("override", [Partition.UNSYNCED], Partition.OVERRIDDEN)
SYNC_COMPLETED = _on(
    "sync completed",
    [Partition.REINSTATED, Partition.UNSYNCED, Partition.OVERRIDDEN],
    Partition.SYNCED,
)

# Every read tests these, and a global is faster than a member of an enum.
_OVERRIDDEN, _SYNCED = Partition.OVERRIDDEN, Partition.SYNCED
_FRESHNESS = {Partition.REINSTATED: WAS_OUTDATED, Partition.OUTDATED: IS_OUTDATED}


class DiskTrust:
    """The current states of a node and of its partitions."""

    def __init__(self, store: Store, turn: Turn, partitions: int) -> None:
        self._store = store
        self._turn = turn
        self.taken: Counter[str] = Counter()  # the transitions of this run, by event
        self.disk = Disk.INTACT
        self.phase = Phase.STARTING
        self.rows = Rows.IN_SERVICE
        # Functions of these states. They are stored, because every step reads them.
        self.is_withdrawn = False  # no request or background job may use a row
        self.confirmed = False  # this process has passed its checks
        self.may_serve = False  # it is confirmed and has its rows, so it may count in quorums
        self.claims_only = False  # it may send nothing but claims to other nodes
        self.may_have_missed_gc = False  # it must ask its peers before it moves rows (see `marks`)
        self.has_new_data = False  # data was stored since the boot number last increased
        self.has_work = False  # `_to_resync` has entries, or the first new data was just stored
        self._to_resync: dict[int, None] = {}  # partitions that became unsynced in this step
        size = (partitions + 7) // 8
        self._synced = bytearray(store.get(META, _SYNCED_KEY) or size)
        assert len(self._synced) == size, "the number of partitions is fixed for a store's life"
        self._freshness = bytearray(store.get(META, _OUTDATED_KEY) or partitions)
        self._saved_freshness = bytes(self._freshness)
        self.partitions = [Partition.UNSYNCED] * partitions
        unsynced = {code: state for state, code in _FRESHNESS.items()}
        for x in range(partitions):
            if self._synced[x >> 3] >> (x & 7) & 1:
                self._set(x, _SYNCED)  # a release before 0.8.0 may have synced it since
            else:
                self._set(x, unsynced.get(self._freshness[x], Partition.UNSYNCED))

    # --- the node ---------------------------------------------------------------------------------

    def report(self, transition: Transition) -> None:
        """Apply an event of the disk, the process or the rows."""
        event, sources, target = transition
        if isinstance(target, Disk) and self.disk in sources:
            self.disk = target
        elif isinstance(target, Phase) and self.phase in sources:
            self.phase = target
            self.confirmed = target in (Phase.ALONE, Phase.VERIFIED, Phase.YIELDED)
            self.claims_only = target is Phase.CLAIMING or self.is_duplicate
        elif isinstance(target, Rows) and self.rows in sources:
            self.rows = target
            self.is_withdrawn = target is Rows.WITHDRAWN
        else:
            return
        self.may_serve = self.confirmed and not self.is_withdrawn
        self.taken[event] += 1

    @property
    def has_new_actors(self) -> bool:
        """Whether all actors were replaced, so that no dot from an old disk can be reused."""
        return self.disk is not Disk.INTACT

    @property
    def is_unexpectedly_empty(self) -> bool:
        """Whether the disk started empty, and may have replaced one that had data."""
        return self.disk in (Disk.EMPTY, Disk.REPLACED)

    @property
    def is_asking(self) -> bool:
        """Whether too few peers have sent their state so far."""
        return self.phase in (Phase.ASKING, Phase.ALONE)

    @property
    def is_duplicate(self) -> bool:
        """Whether this process has yielded its name to another."""
        return self.phase in (Phase.REFUSED, Phase.YIELDED)

    @property
    def in_doubt(self) -> bool:
        """Return whether it is still unknown if this disk missed a garbage collection (Y5)."""
        return self.may_have_missed_gc and not self.confirmed

    # --- what a partition may do ------------------------------------------------------------------

    def synced(self, partition: int) -> bool:
        """Return whether the partition has synced since it last could have missed data."""
        return self.partitions[partition] is _SYNCED

    def counts_toward_r(self, partition: int) -> bool:
        """Return whether this replica's responses for the partition count toward R."""
        return self.may_serve and self.partitions[partition] is _SYNCED

    def serves_reads(self, partition: int) -> bool:
        """Like `counts_toward_r`, with an operator's override. Votes and purges must not use it."""
        return self.counts_toward_r(partition) or (
            self.partitions[partition] is _OVERRIDDEN and self.may_serve
        )

    def freshness(self, partition: int) -> int:
        """Return CURRENT, WAS_OUTDATED or IS_OUTDATED, for the partition's other replicas."""
        return self._freshness[partition]

    @property
    def serves_any_reads(self) -> bool:
        """Whether `serves_reads` holds for some partition."""
        return self.may_serve and (_SYNCED in self.partitions or _OVERRIDDEN in self.partitions)

    @property
    def synced_partitions(self) -> bytes:
        """The synced partitions as a bitmap, in the stored format."""
        return bytes(self._synced)

    # --- events of partitions ---------------------------------------------------------------------

    def _apply(self, transition: Transition, partition: int) -> None:
        event, sources, target = transition
        assert isinstance(target, Partition), event
        if self.partitions[partition] in sources:
            self._set(partition, target)
            self.taken[event] += 1

    def _set(self, partition: int, state: Partition) -> None:
        self.partitions[partition] = state
        self._freshness[partition] = _FRESHNESS.get(state, CURRENT)
        self._synced[partition >> 3] &= ~(1 << (partition & 7))
        self._synced[partition >> 3] |= (state is _SYNCED) << (partition & 7)

    def save(self) -> None:
        """Store the states of the partitions."""
        self._store.put(META, _SYNCED_KEY, bytes(self._synced))
        if self._freshness != self._saved_freshness:
            self._saved_freshness = bytes(self._freshness)
            if any(self._freshness):
                self._store.put(META, _OUTDATED_KEY, self._saved_freshness)
            else:
                self._store.delete(META, _OUTDATED_KEY)

    def report_partition(self, transition: Transition, partition: int) -> None:
        """Apply an event of a partition, and store the result."""
        self._apply(transition, partition)
        self.save()

    def report_all(self, transition: Transition) -> None:
        """Apply an event to every partition, and store the result."""
        for partition in range(len(self.partitions)):
            self._apply(transition, partition)
        self.save()

    def report_corruption(self, partition: int) -> None:
        """Queue a sync of a damaged partition. This may run inside a read, so it does not save."""
        self._apply(CORRUPTION, partition)
        self._to_resync[partition] = None
        self.has_work = self._turn.awake = True

    def report_sync(self, partition: int) -> None:
        """Mark a partition as synced, unless it has become unsynced since that sync began."""
        is_stale = partition in self._to_resync
        self.report_partition(WRITES_MISSED if is_stale else SYNC_COMPLETED, partition)

    def override(self, partition: int) -> None:
        """Count an unsynced partition in reads, until the node restarts."""
        self._apply(OVERRIDE, partition)

    def resync(self, transition: Transition, partition: int) -> None:
        """Apply an event of a partition, and queue the partition for anti-entropy."""
        if self.partitions[partition] in transition.sources:
            self.report_partition(transition, partition)
        self._to_resync[partition] = None

    def resync_all(self) -> None:
        """Queue every partition for anti-entropy."""
        self._to_resync.update(dict.fromkeys(range(len(self.partitions))))

    def forget(self, partition: int) -> None:
        """Clear the state of a partition that this node has dropped."""
        self._to_resync.pop(partition, None)
        self.report_partition(REPLICAS_CHANGED, partition)

    def forget_all(self) -> None:
        """Clear the state of every partition."""
        self._to_resync.clear()
        self.report_all(REPLICAS_CHANGED)

    def take_unsynced(self) -> list[int]:
        """The partitions that became unsynced since the last call."""
        self.has_work = False
        unsynced = list(self._to_resync)
        self._to_resync.clear()
        return unsynced
