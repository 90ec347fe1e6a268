"""Marks the effects of features that nothing else counts, as evidence that a run exercised them."""

from __future__ import annotations

from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.node import Node
from dynamo.sim.checkers.checker import Checker
from dynamo.sim.checkers.world_view import EngineEndpoint, WorldView
from dynamo.sim.hardware.machine import Host


class EvidenceRecorder(Checker):
    """Marks the options of acknowledged puts, site changes and full disks. It checks nothing."""

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self._first_sites = list(world.network.sites.values())

    def at_rest(self) -> None:
        site_of = self.world.network.site_of
        serving = [site_of(name) for name in self.world.census.owners]
        for site in map(site_of, self.world.running if self._first_sites else ()):
            if (site in serving) != (site in self._first_sites):
                self.world.mark("site added" if site in serving else "site retired")

    def stepped(self, host: Host, node: Node) -> None:
        world = self.world
        if host.disk.full_ms == world.now_ms:
            world.marks["disk filled"] = 1  # these count seeds
            if any(x.node is None and world.census.inside(x.name) for x in world.hosts.values()):
                world.marks["disk filled during an outage"] = 1

    def answered(self, client: EngineEndpoint, op: Op) -> None:
        if not isinstance(op.response, m.PutOk):
            return
        options = {
            "w": op.params.w and not op.params.pw,
            "pw": op.params.pw,
            "sites": op.params.sites,
            "ttl": op.params.ttl_ms,
            "durable": op.flags & m.DURABLE,
            "sloppy off": not op.flags & m.SLOPPY,
            "always_available": op.flags & m.ALWAYS_AVAILABLE,
            "a chosen node": op.pin,
        }
        for name, is_set in options.items():
            if is_set:
                self.world.mark(f"put with {name}")
