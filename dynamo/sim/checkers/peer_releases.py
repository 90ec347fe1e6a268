"""Checks how nodes and clients treat a node that runs an earlier release (I39).

A starting node contacts all its peers. If nothing else has happened since, each must soon treat it
as down if its release is unsupported, and keep the gate closed if it is an earlier one. A client
that saw the restart must send no put to an unsupported node.

At rest, all nodes run this release again, so none may be locked out and the gate must be open.
"""

from __future__ import annotations

from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.cluster.failure_detector import UP
from dynamo.core.node import Node
from dynamo.core.version import is_supported
from dynamo.sim.checkers.availability import CLOCK_RECOVERY_MS, settle_ms
from dynamo.sim.checkers.checker import Checker
from dynamo.sim.checkers.world_view import EngineEndpoint, WorldView
from dynamo.sim.hardware.machine import Host


class PeerReleaseChecker(Checker):
    """Compares each node's view of its peers with the releases that they run."""

    numbers = ("I39",)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self._settle_ms = settle_ms(world.config)
        self._last_started: Host | None = None
        self._started_ms = -1

    def started(self, host: Host) -> None:
        self._last_started, self._started_ms = host, self.world.now_ms

    def stepped(self, host: Host, node: Node) -> None:
        peer = self._last_started
        if peer is None or not peer.release or host.release or not self._has_noticed(host, peer):
            return
        self.world.mark("peer with an earlier release checked")
        about = f"{peer.name}, which runs {peer.release}"
        if node.components.releases.is_gate_open:
            self.oracle.accuse("I39", b"", f"{host.name} opened the gate despite {about}")
        if is_supported(peer.release):
            if peer.name in node.detector.locked_out:
                self.oracle.accuse("I39", b"", f"{host.name} locked out {about}")
        elif node.detector.state(peer.name) is UP:
            self.oracle.accuse("I39", b"", f"{host.name} works with {about}")

    def answered(self, client: EngineEndpoint, op: Op) -> None:
        world, peer = self.world, self._last_started
        if op.kind is not m.Put or peer is None or not peer.release or is_supported(peer.release):
            return
        # Until its peers have noticed, they may report that the node runs this release.
        is_settled = world.changed_ms == self._started_ms <= op.started_ms - self._settle_ms
        if (
            is_settled
            and world.notice_lost
            and self._is_undisturbed()
            and all(world.network.are_joined(name, peer.name) for name in world.hosts)
        ):
            world.mark("put beside an unsupported node checked")
            if any(node.name == peer.name for node in op.asked):
                text = f"{client.name} sent a put to {peer.name}, which runs {peer.release}"
                self.oracle.accuse("I39", op.key, text)

    def _is_undisturbed(self) -> bool:
        """Whether every frame arrives, and is not dropped as too old."""
        world = self.world
        return (
            world.network.is_clear()
            and world.now_ms >= world.thawed_ms + CLOCK_RECOVERY_MS
            and not world.clones.names
            and not any(what.startswith("forced") for what in world.marks)
        )

    def _has_noticed(self, host: Host, peer: Host) -> bool:
        """Whether two members have been in undisturbed contact since the start of `peer`."""
        world, names = self.world, {host.name, peer.name}
        return (
            world.changed_ms == self._started_ms <= world.now_ms - self._settle_ms
            and self._is_undisturbed()
            and world.network.are_joined(host.name, peer.name)
            and all(x.node and names <= x.node.cluster.member_names for x in (host, peer))
        )

    def _outdated(self) -> list[str]:
        running = {name: x.node for name, x in self.world.hosts.items() if x.node is not None}
        return [
            name
            for name, node in running.items()
            if node.detector.locked_out & node.cluster.member_names & running.keys()
            or (
                name in node.cluster.member_names <= running.keys()
                and not node.components.releases.is_gate_open
            )
        ]

    def is_idle(self) -> bool:
        return not self._outdated()

    def at_rest(self) -> None:
        for name in self._outdated():
            self.oracle.accuse("I39", b"", f"at rest, {name} counts a member's release as earlier")
