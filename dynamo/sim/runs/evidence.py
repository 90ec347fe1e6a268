"""Marks the effects of features that nothing else counts, as evidence that a run exercised them."""

from __future__ import annotations

from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.sim.checkers.checker import Checker
from dynamo.sim.checkers.world_view import EngineEndpoint, WorldView


class EvidenceRecorder(Checker):
    """Marks the options of acknowledged puts, and completed site changes. It checks nothing."""

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self._first_sites = list(world.network.sites.values())

    def at_rest(self) -> None:
        site_of = self.world.network.site_of
        serving = [site_of(name) for name in self.world.census.owners]
        for site in map(site_of, self.world.running if self._first_sites else ()):
            if (site in serving) != (site in self._first_sites):
                self.world.mark("site added" if site in serving else "site retired")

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
