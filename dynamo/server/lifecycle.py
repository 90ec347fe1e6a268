"""Decides between two turns of the event loop whether a node continues, moves or stops."""

from __future__ import annotations

import logging

from dynamo.core.cluster.failure_detector import UP
from dynamo.core.node import Node
from dynamo.net.addresses import Address
from dynamo.server.config import Settings
from dynamo.server.network.discovery import Discovery

log = logging.getLogger("dynamo.server")

CHECK_MS = 250
DRAIN_MS_MIN = 1_000  # clients need time to switch to other nodes
ALONE_MS, ALONE_REPEAT_MS = 10_000, 60_000  # when a node reports that it has found no other node
SEEDS_SHOWN = 3


class Lifecycle:
    """Applies DNS changes to a running node, and drains it before it stops."""

    def __init__(self, settings: Settings, node: Node, discovery: Discovery, address: str) -> None:
        self._settings = settings
        self._node = node
        self._discovery = discovery
        self._address = address
        self._due_ms = 0
        self._alone_due_ms = -1
        self._drain_began_ms = -1
        self.drain_ms = settings.drain_ms
        self.stopped = False
        self.moved = False  # the node has a new IP address, and must bind its ports again

    def stop(self, now_ms: int) -> None:
        """Handle a stop signal. A second one cuts the drain short."""
        if self._drain_began_ms >= 0 or self._node.cluster.closed:
            self.stopped = True
        else:
            if self.drain_ms:
                log.info("draining before shutdown")
            self._drain_began_ms = now_ms
            self._node.cluster.drain(True)

    def is_over(self, now_ms: int) -> bool:
        """Return whether the event loop should end."""
        if self._drain_began_ms >= 0:
            self.stopped = self.stopped or self._is_drained(now_ms)
        elif now_ms >= self._due_ms and not self.stopped:
            self._due_ms = now_ms + CHECK_MS
            self.moved = self._discovery.own_address(self._address) not in ("", self._address)
            self.update_seeds()
            self._report_if_alone(now_ms)
        return self.stopped or self.moved or self._node.components.duplicates.should_restart(now_ms)

    def update_seeds(self) -> None:
        """Pass the current seed addresses to the node."""
        if not self._settings.members:
            seeds = self._discovery.seeds()
            own = Address(self._address, self._settings.peer.port)
            self._node.components.gossip.set_seeds([str(seed) for seed in seeds if seed != own])
            self._node.components.bootstrap.resolving = bool(self._settings.seeds) and not seeds

    def _report_if_alone(self, now_ms: int) -> None:
        """Warn if the node has found no ring or no peer, and suggest causes.

        A peer with a different secret closes the connection without giving a reason.
        """
        cluster = self._node.cluster
        if self._alone_due_ms < 0:
            self._alone_due_ms = now_ms + ALONE_MS
        if now_ms < self._alone_due_ms or cluster.confirmed:
            return
        self._alone_due_ms = now_ms + ALONE_REPEAT_MS
        if cluster.closed and not cluster.is_complete:
            log.warning(cluster.closed[1])
        if cluster.peers() or not self._settings.seeds:
            return
        names = ", ".join(self._settings.seeds[:SEEDS_SHOWN])
        if seeds := self._discovery.seeds():
            log.warning(
                f"no other node has responded at {names}: check that one is running and reachable, "
                "and has the same cluster name and secret file",
                extra={"data": {"addresses": ",".join(map(str, seeds[:SEEDS_SHOWN]))}},
            )
        else:
            log.warning(f"no seed resolves to an IPv4 address yet: {names}")

    def _is_drained(self, now_ms: int) -> bool:
        node, elapsed_ms = self._node, now_ms - self._drain_began_ms
        if elapsed_ms < node.shutdown.timeout_ms and not node.shutdown.is_complete(now_ms):
            return False
        if elapsed_ms >= self.drain_ms:
            return True
        if elapsed_ms < DRAIN_MS_MIN or node.operations.pending:
            return False
        return not any(node.detector.state(target) is UP for target in node.hints.owed())
