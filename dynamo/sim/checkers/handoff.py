"""Checks that a healthy ring under load neither keeps nor creates hints (I9).

The checks at rest cannot show this, because every hint is delivered once the writes stop. This one
needs a network without loss and deadlines of several round trips, so only the `wan` profile has it.
"""

from __future__ import annotations

from dynamo.core.cluster import links
from dynamo.core.node import Node
from dynamo.sim.checkers.checker import Checker
from dynamo.sim.checkers.world_view import WorldView
from dynamo.sim.hardware.machine import Host


class HandoffChecker(Checker):
    """Checks each node once all nodes and links have worked for long enough to measure them."""

    numbers = ("I9",)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        config = world.config
        measured_ms = (links.SAMPLES + 2) * max(config.probe_ms, links.PACE_MS)
        self._settle_ms = measured_ms + config.background_timeout_ms
        self._timeouts: dict[str, int] = {}  # by node, as of its first check
        self._slowed_ms = 0

    def stepped(self, host: Host, node: Node) -> None:
        if not self._is_settled():
            self._timeouts.clear()
            return
        self.world.mark("checked for hints under load")
        if hints := node.hints.counts():
            self.oracle.accuse("I9", b"", f"{host.name} has hints in a healthy ring: {hints}")
        timeouts = node.stats["owners_silent"]
        if self._timeouts.setdefault(host.name, timeouts) != timeouts:
            self.oracle.accuse("I9", b"", f"a put of {host.name} timed out on a healthy replica")

    def _is_settled(self) -> bool:
        world = self.world
        if not world.is_clear:
            self._slowed_ms = world.now_ms
        return (
            world.now_ms > max(world.changed_ms, self._slowed_ms) + self._settle_ms
            and world.network.is_whole()
            and all(host.node is not None and not host.paused for host in world.hosts.values())
        )
