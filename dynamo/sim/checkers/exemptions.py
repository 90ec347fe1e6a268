"""The outcomes that checkers excuse, each with the sentence of the manual that permits it.

A checker finds a violation first, and then names the exemption whose conditions hold, if any:

    oracle.accuse("I1", key, text, unless=Exemption.LOW_W.when(is_only_copy_lost))

The oracle counts the exemption instead of reporting the violation. A test checks that each sentence
is in `reference/guarantees.md` or `reference/limits.md`, without its emphasis and link targets.
"""

from __future__ import annotations

from enum import Enum, unique


@unique
class Exemption(Enum):
    """A documented limit. Reports use its name in lower case."""

    CLONE = "While a clone runs undetected, calls can fail, read stale values or increment twice."
    CLOSED_GATE = (
        "Until every member has been upgraded, a `touch` can undo a concurrent delete, and a "
        "resent update can outlive the expiry of its key."
    )
    EXPIRY_CLOCKS = (
        "Conflict detection never depends on the time of day. Expiry does, and so does the winner "
        "among concurrent writes in last-write-wins buckets, registers and `merge.newest`."
    )
    FORGOTTEN_PURGE = (
        "Nodes remember only their latest purges. A session or watch that saw an older purged "
        "value may raise `StaleRead` while a node is down."
    )
    HINT_LIMIT_OF_CLONE = (
        "The duplicate finds such writes through its hints. It therefore misses those from just "
        "before a crash, and those after its hints reached their limit"
    )
    LAG_OMISSION = (
        "The reported lag omits writes that only removed nodes, clones or lost disks had, and time "
        "that a node spent suspended."
    )
    LATE_SET_ADDITION = (
        "A removed set element may reappear if its addition was resent to a node that was cut off, "
        "although the first attempt had succeeded."
    )
    LOST_SITE = "A lost site loses the writes that had not left it."
    LOW_W = (
        "A write with a lower `w` than the ring's default can be missed by reads and scans until "
        "it is replicated, and lost with a disk."
    )
    NOT_A_LOCK = (
        "During a node failure, network partition or rebalance, and at any time in different "
        "sites, two calls can both succeed and create siblings."
    )
    OLD_DISK = (
        "A node with an old disk image serves deleted keys until it reaches an up-to-date node."
    )
    ONLY_ON_REMOVED_NODES = (
        "A write that only removed nodes hold is absent from the ring until "
        "`dynamo quarantine --restore` restores it."
    )
    OVERLOAD = "| requests in flight per node | 20,000 | `Overloaded` |"
    RECREATED_RING = "Initial members in memory create their ring again at every start."
    REPLACED_ON_REMOVED_NODE = (
        "A write that only a removed node had cannot be restored if a resent put replaced it "
        "there, and the ring has that put too. The values that the write had replaced stay visible."
    )
    RESENT_PUT = (
        "A resent put may reappear after it was replaced or deleted, in two ways: - Temporarily, "
        "until the replicas have converged. - Permanently, if the record of its id is lost before "
        "they converge. The record can be lost with a disk or a node. A node also evicts ids when "
        "it has more than `ids_max` of them, which is 500,000 by default. That usually takes a "
        "long outage of another node. Nodes report evictions, and evict the ids of known resent "
        "puts last."
    )
    SINGLE_CLOCK = "Freeing an expired value during an outage needs the clocks of two nodes."
    STALLED_INCREMENT = (
        "An increment that was sent to a node as it stalled still has an unknown outcome."
    )
    UNRENEWED_STATE = (
        "Changes to an expiring CRDT are lost if they expire, and are freed, before they reach the "
        "nodes that renew it."
    )

    def when(self, condition: object) -> Exemption | None:
        """Return this exemption if the condition holds."""
        return self if condition else None
