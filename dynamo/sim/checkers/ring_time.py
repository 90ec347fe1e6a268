"""Checks that connected nodes have the same ring time, also while other members are down (L3).

A group is a set of nodes that reach each other and no other node, and know the same members. It is
checked once it has been unchanged for a few probes, without a restart, a pause or a clock jump.
After a suspension, nodes use no clock readings until they can tell the age of a frame again.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo.core.cluster.failure_detector import UP
from dynamo.core.node import Node
from dynamo.sim.checkers.availability import CLOCK_RECOVERY_MS
from dynamo.sim.checkers.checker import Checker
from dynamo.sim.checkers.world_view import WorldView
from dynamo.sim.hardware.machine import Host

SETTLE_PROBES = 3


class _NodeView(NamedTuple):
    """Everything that can change a node's ring time, apart from what its peers report."""

    group: frozenset[str]
    members: frozenset[str]
    clocks: tuple[int, int, int]  # the boot, the monotonic clock's offset, and wall clock jumps


class RingTimeChecker(Checker):
    """Compares the ring times in each group, once per probe interval."""

    numbers = ("L3",)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self._views: dict[str, _NodeView] = {}
        self._changed_ms: dict[str, int] = {}
        self._due_ms = 0

    def stepped(self, host: Host, node: Node) -> None:
        world = self.world
        if world.now_ms < self._due_ms:
            return
        self._due_ms = world.now_ms + world.config.probe_ms
        views = {name: view for name, x in world.hosts.items() if (view := self._view_of(x))}
        for name, view in views.items():
            if view != self._views.get(name):
                self._changed_ms[name] = world.now_ms
        self._views = views
        for name, view in views.items():
            if name == min(view.group) and len(view.group) > 1 and self._has_settled(view):
                self._compare(view)

    def _view_of(self, host: Host) -> _NodeView | None:
        """Return None unless the node has timely responses from all peers that it considers up."""
        node, config = host.node, self.world.config
        if node is None or host.paused or host.name not in node.cluster.member_names:
            return None
        detector = node.detector
        peers = [name for name, state in detector.states().items() if state is UP]
        since_ms = host.clock(self.world.now_ms) - 2 * config.probe_ms - config.probe_timeout_ms
        for response in map(detector.last_response, peers):
            if response.sent_ms < since_ms or response.round_trip_ms > config.probe_timeout_ms:
                return None
        if any(name in detector.clocks and name not in peers for name in detector.outsiders):
            return None  # it has yet to drop the clock of a former member
        clocks = node.boot, host.clock_ms, host.wall_jumps
        return _NodeView(
            frozenset([host.name, *peers]), frozenset(node.cluster.member_names), clocks
        )

    def _has_settled(self, view: _NodeView) -> bool:
        world = self.world
        since_ms = world.now_ms - SETTLE_PROBES * world.config.probe_ms - 2 * world.trip_ms
        return since_ms >= world.thawed_ms + CLOCK_RECOVERY_MS and all(
            (other := self._views.get(name)) is not None
            and (other.group, other.members) == (view.group, view.members)
            and self._changed_ms[name] <= since_ms
            for name in view.group
        )

    def _compare(self, view: _NodeView) -> None:
        world, times_ms = self.world, {}
        for name in sorted(view.group):
            host = world.hosts[name]
            assert host.node is not None
            clocks, wall_ms = host.node.detector.clocks, world.now_ms + host.wall_ms
            times_ms[name] = clocks.at(host.clock(world.now_ms), wall_ms)
        if not view.members <= view.group:
            world.mark("ring time checked while a member is unreachable")
        earliest = min(times_ms, key=times_ms.__getitem__)
        latest = max(times_ms, key=times_ms.__getitem__)
        difference_ms = times_ms[latest] - times_ms[earliest]
        if difference_ms > self.oracle.expiry.tolerance_ms:
            text = f"the ring time of {latest} is {difference_ms} ms ahead of that of {earliest}"
            self.oracle.accuse("L3", b"", text)
