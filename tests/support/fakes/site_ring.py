"""A `AdminFakeRing` with several sites, for states that are slow to produce with real nodes."""

from __future__ import annotations

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.cluster import planner
from tests.support.fakes.admin_ring import AdminFakeRing

NEAR_MS, FAR_MS = 1, 300


class SiteFakeRing(AdminFakeRing):
    """The sites eu (n1 to n3) and us (n4 to n6). `replicas` is each site's current count."""

    def __init__(self, replicas=(3, 3), n=(3, 3), states=(m.SERVING, m.SERVING)) -> None:
        super().__init__({f"n{number}": "" for number in range(1, 7)}, partitions=16)
        names = ("n1", "n2", "n3"), ("n4", "n5", "n6")
        self.sites = [m.Site(*site) for site in zip(("eu", "us"), n, states, names, strict=True)]
        self.current = [()] * self.partitions
        for nodes, count in zip(names, replicas, strict=True):
            if count:
                part = planner.plan([()] * self.partitions, dict.fromkeys(nodes, ("", 1)), count)
                self.current = [a + b for a, b in zip(self.current, part, strict=True)]
        self.is_cut = False  # the sites cannot reach each other
        self.hidden: set[str] = set()  # nodes that the command cannot reach
        self.lag_ms: dict[str, dict[str, int]] = {"eu": {"us": 39}, "us": {"eu": 12_001}}
        self.more: dict[str, object] = {}  # further fields of every status

    def site_of(self, name: str) -> str:
        return next(site.name for site in self.sites if name in site.nodes)

    def ring(self, nodes, timeout):
        return {
            name: msgspec.structs.replace(reply, site=m.ALL_SITES, sites=self.sites)
            for name, reply in super().ring(nodes, timeout).items()
        }

    def status(self, nodes, what, timeout, enough=0):
        reachable = {name: nodes[name] for name in nodes if name not in self.hidden}
        return super().status(reachable, what, timeout) if hasattr(self, f"_{what}") else {}

    def _status(self, name):
        status, site = super()._status(name), self.site_of(name)
        remote = [peer for peer in status["peers"] if self.site_of(peer) != site]
        if self.is_cut:
            status["peers"] |= dict.fromkeys(remote, "down")
        trips = {peer: FAR_MS if peer in remote else NEAR_MS for peer in status["peers"]}
        links = {peer: [ms, ms, 30, 0, 0, ms] for peer, ms in trips.items()}
        members = sorted({name, *status["peers"]}.difference(remote))
        lag = {"sites": self.lag_ms, "own": {}, "members": members, "view": 1}
        return status | {"site": site, "links": links, "lag": lag} | self.more
