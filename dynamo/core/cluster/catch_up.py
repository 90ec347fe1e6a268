"""Tracks whether this replica may be behind, although it is synced.

A synced replica has lost nothing, but it lacks the writes that were made during its outage until
hints or anti-entropy deliver them. That is harmless in a read quorum. It is not harmless for a
coordinator that builds a new value on its own row, which must then ask other replicas first (see
`id_lookup`).

    evidence                                           the replica may be behind until
    it has started, stalled or had no disk space       it has compared the partition with a quorum
    another replica of the partition became suspect    the same
    a peer has reported hints for it twice in a row    the same, because hints may have been refused
    a peer has reported hints for it                   that peer reports none, or is down
    another replica is suspect, or has just come up    the same

Lost messages that are not probes leave no evidence until the next probe reveals their hints.
"""

from __future__ import annotations

from dynamo.core.base.config import Config
from dynamo.core.base.turn import Turn
from dynamo.core.quorum.levels import id_lookup_size


class CatchUp:
    """The evidence of missed writes, and the comparisons that have been made since."""

    def __init__(self, config: Config, me: str, turn: Turn) -> None:
        self._config = config
        self._me = me
        self._turn = turn
        self._interrupted_ms: dict[str, int] = {}  # by node, including this one
        # Partition -> replica -> when their latest comparison began, and whether it was synced.
        self._comparisons: dict[int, dict[str, tuple[int, bool]]] = {}
        self._compared: dict[int, tuple[str, ...]] = {}  # a cache: partition -> its replicas
        self._hint_holders: set[str] = set()
        self._unreported: set[str] = set()  # peers that may have stored hints since their report

    def on_interruption(self, name: str = "") -> None:
        """Require new comparisons of a peer's partitions, or by default of all partitions."""
        self._interrupted_ms[name or self._me] = self._turn.now_ms
        self._compared.clear()

    def expect_report(self, name: str) -> None:
        """Assume that a peer has hints for this node until it reports otherwise."""
        self._unreported.add(name)

    def on_report(self, name: str, has_hints: bool) -> None:
        """Record whether a peer has hints for this node."""
        if has_hints and name in self._hint_holders:
            self.on_interruption()
        self._unreported.discard(name)
        if has_hints:
            self._hint_holders.add(name)
        else:
            self._hint_holders.discard(name)

    def on_down(self, name: str) -> None:
        """Stop waiting for a peer's hints."""
        if name in self._hint_holders:
            self.on_interruption()
        self.on_report(name, False)

    def on_comparison(self, partition: int, name: str, at_ms: int, is_synced: bool) -> None:
        """Record that this replica has all the rows that another one had at `at_ms`."""
        self._comparisons.setdefault(partition, {})[name] = at_ms, is_synced

    def needs_comparison(self, partition: int, replicas: tuple[str, ...]) -> bool:
        """Whether too few of a partition's replicas were compared since the last interruption."""
        if self._compared.get(partition) == replicas:
            return False
        since_ms = max(self._interrupted_ms.get(name, 0) for name in (self._me, *replicas))
        synced = [
            is_synced
            for name, (at_ms, is_synced) in self._comparisons.get(partition, {}).items()
            if at_ms >= since_ms and name in replicas
        ]
        has_quorum = 1 + sum(synced) >= id_lookup_size(self._config, len(replicas))
        if has_quorum or 1 + len(synced) >= len(replicas):
            self._compared[partition] = replicas
            return False
        return True

    def may_be_behind(self, partition: int, replicas: tuple[str, ...]) -> bool:
        """Whether this replica may lack a write that a quorum of the others has acknowledged."""
        if self._hint_holders or not self._unreported.isdisjoint(replicas):
            return True
        return self.needs_comparison(partition, replicas)
