"""Checks the responses to clients with `always_available` (I22).

Only a request at the ring's default R or W may degrade, unless it is durable or not sloppy. A read
that is not degraded had R responses, and a degraded one without values had one from a synced
replica. `acks` checks writes against the disks, and `availability` that requests succeed.
"""

from __future__ import annotations

from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import FIRST_VER, partition_of
from dynamo.core.node import Node
from dynamo.core.quorum.levels import quorum
from dynamo.sim.checkers.checker import Checker
from dynamo.sim.checkers.world_view import EngineEndpoint, WorldView
from dynamo.sim.hardware.machine import Host


def may_degrade(op: Op) -> bool:
    """Whether a put or get may succeed without its quorum."""
    required = m.ALWAYS_AVAILABLE | m.SLOPPY
    return not (op.levels[0] or op.params.sites) and op.flags & (required | m.DURABLE) == required


class DegradedChecker(Checker):
    """Checks that a response is degraded only if it may be, and says so if it is."""

    numbers = ("I22",)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        # Node -> what decides whether its responses count, and when that last changed.
        self._sync_states: dict[str, tuple[tuple[int, bytes], int]] = {}

    def stepped(self, host: Host, node: Node) -> None:
        state = node.table.changes, node.replica.trust.synced_partitions
        known = self._sync_states.get(host.name)
        if known is None or known[0] != state:
            self._sync_states[host.name] = state, self.world.now_ms

    def answered(self, client: EngineEndpoint, op: Op) -> None:
        world, response = self.world, op.response
        if not isinstance(response, m.GetOk | m.PutOk):
            return
        partition, fault = partition_of(op.key, world.config.partitions), ""
        if response.degraded:
            world.mark("degraded read" if op.kind is m.Get else "degraded write")
            if not may_degrade(op):
                fault = "is degraded, which the request did not allow"
            elif op.kind is m.Get and not response.values:
                world.mark("degraded read of a missing key")
                if not any(self._was_synced(name, partition, op) for name in response.acked):
                    fault = "reports a missing key without a synced replica"
        elif op.kind is m.Get and may_degrade(op):
            ownership = world.table.ownerships[partition]
            # A coordinator that is cut off has the replication factor from before a change.
            nodes = [world.hosts[name].node for name in response.acked]
            views = [ownership, *(x.table.ownerships[partition] for x in nodes if x is not None)]
            count = min(len(world.network.in_site(client.home, x.readers)) for x in views)
            r = min(world.config.r or quorum(count), count)
            has_moved = ownership.ver != FIRST_VER and world.changed_ms >= op.started_ms
            if not has_moved and len(set(response.acked)) < r:
                fault = f"lacks r={r}, but is not degraded"
        if fault:
            text = f"the response of {response.acked} to {client.name} at {world.now_ms} {fault}"
            self.oracle.accuse("I22", op.key, text)

    def _was_synced(self, name: str, partition: int, op: Op) -> bool:
        """Whether a node may have been a synced replica when it responded."""
        node = self.world.hosts[name].node
        if node is None or self.world.changed_ms >= op.started_ms:
            return True
        if name in self._sync_states and self._sync_states[name][1] >= op.started_ms:
            return True  # its present state says nothing about that moment
        return name in node.table.writers(partition) and node.replica.trust.counts_toward_r(
            partition
        )
