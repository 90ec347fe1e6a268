"""Rolling upgrades: tracks each node's release and disables features that some member lacks.

A node ignores fields that it does not know. Where that would corrupt a value, upgraded nodes reject
the feature until every member supports it. For example:

    n1 (new)   creates a counter that expires at noon        3, expires at noon
    n2 (old)   adds 1, unaware of counter expiry             3 + 1, never expires
    n3 (new)   adds 1 concurrently                           3 + 1, expires at noon
    at noon    only some updates expire, and the counter drops to 4

Every gossip message therefore ends with the sender's feature LEVEL. The first release sends none,
which means 0. Levels are persisted across restarts. A node that has never been seen is assumed to
be as new as this one, so that writes do not wait for a node that is down. Groups and sites are
stricter: every member must have reported its level, and once they are in use, older nodes are
locked out.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.base.messages import UPDATE
from dynamo.core.base.spaces import META
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.values.crdt import CRDT_TAG
from dynamo.core.version import FIRST_VERSION

# The feature level increases with each release that adds a feature which older nodes would misread.
# `SINCE` maps each level to its first release.
LEVEL = 7
SINCE = (FIRST_VERSION, "0.2.0", "0.4.0", "0.5.0", "0.5.0", "0.5.0", "0.7.0", "0.8.0")

CRDT_TTL = 1  # CRDTs can have a TTL
REORDERING = 2  # a goal can change a partition's primary without changing its replicas
GROUPS = 2  # keys can be in ordered groups
RELAYED_STATUS = 3  # a node serves STATUS and RING requests that another node relays
RESPONSE_DETAILS = 3  # a forwarding node passes on the response fields of DEGRADE and RESERVE
SITES = 4  # the ring can have several sites, and change its replication factor
SCATTER_WIDTH = 5  # a site can limit the peers of each node
RELEASED_VALUES = 6  # a merge prefers the tombstone that has replaced an expired value
REMOVED_QUARANTINE = 6  # a member accepts no handover from a removed node
CONTEXT_KEY = 6  # contexts keep their sealing key when the secret is rotated
CHUNKS = 6  # a node reassembles large messages, and knows IN_PROGRESS and ASK_ID_UNLESS_SAME
RENEWED_STATES = 7  # a merge prefers the later expiry of a CRDT state
PURGE_BESIDE_HINTS = 7  # a member with refused hints confirms each key of a purge
EXPIRY_CHANGES = 7  # an expiry change is ordered by the time at which its payload was written
BATCHES = 7  # a node knows REPLICATE_BATCH

_KEY = b"releases"  # in META: name -> level
_LEVEL_MAX = 255
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[str, int]).decode


class Releases:
    """The persisted feature levels of the other nodes."""

    def __init__(self, cluster: ClusterState) -> None:
        self._cluster = cluster
        self._store = cluster.store
        self._levels = _decode(self._store.get(META, _KEY) or b"\x80")

    def heard(self, name: str, level: int) -> None:
        """Record the level that a node reported."""
        level = min(max(level, 0), _LEVEL_MAX)
        records = self._cluster.records
        # Ignoring unknown nodes keeps this bounded.
        if self._levels.get(name) != level and name in records:
            kept = {other: reported for other, reported in self._levels.items() if other in records}
            self._levels = kept | {name: level}
            self._store.put(META, _KEY, _encode(self._levels))

    def level(self, name: str) -> int:
        """Return a node's last reported level, or this node's level if it never reported one."""
        return self._levels.get(name, LEVEL)

    def has_reported(self, name: str, level: int) -> bool:
        """Return whether a node is known to support `level`."""
        return self._levels.get(name, 0) >= level

    def required(self) -> int:
        """Return the level below which nodes are locked out."""
        if any(factor.scatter_width for factor in self._cluster.factors.values()):
            return SCATTER_WIDTH
        turn = self._cluster.turn
        return SITES if turn.has_sites else GROUPS if turn.grouped else 0

    def _others(self, joining: Iterable[str]) -> list[str]:
        return sorted(self._cluster.member_names.union(joining) - {self._cluster.name})

    def behind(self, level: int, joining: Iterable[str] = ()) -> list[str]:
        """Return the members and joining nodes that do not support `level`."""
        return [name for name in self._others(joining) if self.level(name) < level]

    def unreported(self, joining: Iterable[str] = ()) -> list[str]:
        """Return the members and joining nodes that have never reported their level here."""
        return [name for name in self._others(joining) if name not in self._levels]

    def why_unsupported(self, level: int, what: str, joining: Iterable[str] = ()) -> str:
        """Return a sentence that says why the ring does not support `what` yet, or ""."""
        behind = self.behind(level, joining)
        if not behind:
            return ""
        *others, last = behind
        names = f"{', '.join(others)} and {last}" if others else last
        runs = "run" if others else "runs"
        return (
            f"{what} needs {SINCE[level]} or later on every node, and {names} {runs} an older "
            "version: upgrade first"
        )

    def why_ttl_unsupported(self, put: m.Put) -> str:
        """Return why a PUT may not set a ttl yet, or "" if it may.

        Retries are not rejected, because the first attempt may have been applied.
        """
        if put.attempt or not (put.flags & UPDATE or put.value[:1] == CRDT_TAG):
            return ""
        return self.why_unsupported(CRDT_TTL, "a ttl for a counter, set or other CRDT")
