"""Chooses a request's replicas and fallback nodes, and rejects outdated routing."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.busy_nodes import BusyNodes
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.local_replicas import LocalReplicas
from dynamo.core.cluster.outliers import Outliers
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.cluster.streams import Streams
from dynamo.core.coordinator.requests import Operation, Rejected
from dynamo.core.quorum.levels import default_level, resolve_level
from dynamo.core.quorum.sites import Names, SiteQuorum, other_sites_quorum


class SiteLevel(NamedTuple):
    """The consistency level of a request with `sites`, which applies in each of those sites."""

    sites: int
    requested: int  # r or w
    primary: int  # pr or pw
    configured: int  # the ring's r or w


class Routing:
    """This node's view of partition ownership and peer reachability."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self.replica_timeout_ms = context.config.replica_timeout_ms
        self.me = context.name
        self._turn = context.turn
        self._outbox = context.outbox
        self._stats = context.stats
        self.table = context.component(OwnershipTable)
        self.detector = context.component(FailureDetector)
        self._outliers = context.component(Outliers)
        self.peer_clocks = context.peer_clocks
        self.streams = context.component(Streams)
        self.busy_nodes = context.component(BusyNodes)

    def local(self, partition: int) -> LocalReplicas:
        """The replicas that a request counts. Raises `Rejected` if it cannot be served yet."""
        local = self.table.local(partition)
        if local.refusal:
            raise Rejected(m.NOT_READY, local.refusal)
        return local

    @property
    def is_avoided(self) -> bool:
        """Whether this node is an outlier, or some of its peers may still think so."""
        return self._turn.now_ms < self._outliers.avoided_until_ms

    def coordinators(self, replicas: Names) -> Names:
        """Sort replicas into the order in which they coordinate (see `coordinator_choice`).

        Peers that only this node considers slow keep their place, so that all nodes have one order.
        """
        outliers, avoided = self.detector.outliers, self.me if self.is_avoided else ""
        if not outliers and not avoided:
            return replicas
        return tuple(sorted(replicas, key=lambda name: name in outliers or name == avoided))

    def preferred_to_self(self, replicas: Names) -> Names:
        """The replicas that come before this node as the coordinator."""
        ordered = self.coordinators(replicas)
        return ordered[: ordered.index(self.me)] if self.me in ordered else ordered

    def fallbacks(self, partition: int) -> list[str]:
        """The reachable fallback nodes of the local site, best first, excluding this node."""
        names = self.table.fallbacks(partition, self.detector.usable)
        local = self.table.sites.part(names, self.table.local(partition).site)
        return self.detector.in_order([name for name in local if name != self.me])

    def transfer_due_ms(self, op: Operation) -> int:
        """Until when an operation's large messages count as making progress, or 0."""
        return max([self.streams.due_ms(name, op.req) for name in op.waiting], default=0)

    def write_level(self, sites: int, w: int, pw: int) -> SiteLevel:
        """The consistency level of a put with `sites`."""
        return SiteLevel(sites, w, pw, self._config.w)

    def other_sites(self, level: SiteLevel, names: Names) -> SiteQuorum:
        """The responses that a request needs from those of `names` that are in other sites."""
        sites, config = self.table.sites, self._config
        local = sites.serving(names, sites.of(self.me))

        def size(owners: int) -> int:
            default = default_level(config, level.configured, owners)
            primary = resolve_level(level.primary, default, owners) if level.primary else 0
            return max(resolve_level(level.requested, default, owners), primary)

        parts = [part for part in sites.live(names).values() if part != local]
        return other_sites_quorum(parts, level.sites, size)

    def check_sites(self, level: SiteLevel, lists: Iterable[Names]) -> None:
        """Raise `Rejected` if too few sites exist or can be reached for one of these lists."""
        what = "sites='all'" if level.sites == m.ALL else f"sites={level.sites}"
        if level.sites < 0 and level.sites != m.ALL:
            raise Rejected(m.INVALID, f"{what} is not a number of sites")
        for names in lists:
            quorum, sites = self.other_sites(level, names), list(self.table.sites.live(names))
            if quorum.needed > len(quorum.optional):
                text = f"{what} can never be met: the sites with replicas are {', '.join(sites)}"
                raise Rejected(m.INVALID, text)
            usable = [name for name in quorum.names if self.detector.usable(name)]
            if not quorum.is_met(usable):
                short = [x.names[0] for x in quorum.optional if not x.is_met(usable)]
                where = ", ".join(map(self.table.sites.of, short))
                text = f"{what} cannot be met: too few replicas in {where} can be reached"
                raise Rejected(m.UNAVAILABLE, text, quorum.size, len(usable))

    def reject_if_stale(self, sender: str, req: int, partition: int, ver: int, phase: int) -> bool:
        """Whether a request's epoch differs. If so, send its sender the local ownership record."""
        ownership = self.table.ownerships[partition]
        if ownership.ver == ver and ownership.phase == phase:
            return False
        self._stats["stale_register"] += 1
        self._outbox.append((sender, m.Refused(req, partition, **ownership.fields)))
        return True
