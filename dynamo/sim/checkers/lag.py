"""Checks the replication lag that nodes report against the disks (I26).

If a node reports that us has every write from eu older than X, each put that a node of eu
acknowledged before then must be on a quorum of the replicas in us, unless eu has lost it. The same
holds for the bounds that operators combine from several nodes. At rest, every node must report a
bound of a few probe intervals between all sites that have replicas.
"""

from __future__ import annotations

from itertools import permutations
from typing import Any

from dynamo.core.admin import lag_reports
from dynamo.core.cluster.items import IN, REMOVED
from dynamo.core.cluster.ring import partition_of
from dynamo.core.coordinator.batches import PutBatch
from dynamo.core.node import Node
from dynamo.core.quorum.levels import quorum
from dynamo.sim.checkers.checker import Checker
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import UNSENT, Acknowledged
from dynamo.sim.checkers.world_view import WorldView
from dynamo.sim.hardware.machine import NEVER_MS, Host


class LagChecker(Checker):
    """Samples the nodes' reports, and checks each write when a report first covers it."""

    numbers = ("I26",)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self._statuses: dict[str, Any] = {}  # the last of each node
        self._sampled_ms: dict[str, int] = {}
        self._checked: dict[tuple[str, str], int] = {}  # (source, target) -> acknowledgements

    def stepped(self, host: Host, node: Node) -> None:
        if self._has_timely_batch(node):
            return  # a report would separate its puts; the other nodes' reports include its bound
        site_of, now_ms = self.world.network.site_of, self.world.now_ms
        self._statuses[host.name] = {
            "site": site_of(host.name),
            "lag": node.components.site_lag.report(),
        }
        self._sampled_ms[host.name] = now_ms
        for names in ([host.name], self.world.network.in_site(site_of(host.name), self._statuses)):
            asked_ms = min(self._sampled_ms[name] for name in names)
            bounds = lag_reports.combined({name: self._statuses[name] for name in names})
            for (source, target), lag_ms in bounds.items():
                self._check(names, source, target, asked_ms - lag_ms)

    def _has_timely_batch(self, node: Node) -> bool:
        """Whether a node has a batch that the other sites can still acknowledge in time."""
        world = self.world
        round_trip_ms = 2 * (world.network.site_delay_ms + world.trip_ms)
        return round_trip_ms < world.config.replica_timeout_ms and any(
            isinstance(op, PutBatch) and node.turn.now_ms - op.stored_ms <= round_trip_ms
            for op in node.operations.pending.values()
        )

    def _check(self, reporters: list[str], source: str, target: str, since_ms: int) -> None:
        acknowledged = self.world.acks.acknowledged
        at = self._checked.get((source, target), 0)
        while at < len(acknowledged) and (ack := acknowledged[at]).at_ms < since_ms:
            if ack.site == source and self._is_missing(ack, target):
                text = (
                    f"at {self.world.now_ms}, {', '.join(reporters)} report that {target} has "
                    f"every write from {source} before {since_ms}, but it lacks {ack.write}"
                )
                exemption = self._exemption(ack)
                if not exemption and since_ms <= self.world.thawed_ms:
                    # A node cannot measure the time for which its clock was stopped.
                    self.oracle.excuse(Exemption.LAG_OMISSION)
                    break  # a later report must be right
                self.oracle.accuse("I26", ack.write.key, text, unless=exemption)
            at += 1
        self._checked[source, target] = at

    def _is_missing(self, ack: Acknowledged, target: str) -> bool:
        """Whether too few disks of a site have a write. One that lost data is assumed to."""
        world, write, in_site = self.world, ack.write, self.world.network.in_site
        world.mark("write covered by the reported lag")
        ownership = world.table.ownerships[partition_of(write.key, world.config.partitions)]
        replicas = in_site(target, ownership.readers)
        names = in_site(target, world.hosts)
        holders = world.acks.holders(write, names)
        holders += [
            x
            for x in names
            if x not in holders
            and (world.hosts[x].lost_ms >= write.begun_ms or world.clones.serve(x))
        ]
        return bool(replicas) and len(holders) < quorum(len(replicas))

    def _exemption(self, ack: Acknowledged) -> Exemption | None:
        write = ack.write
        is_lost = write.scope is UNSENT or self.oracle.loss_exemption(write)
        return Exemption.LAG_OMISSION.when(is_lost or self._is_outside(ack))

    def _is_outside(self, ack: Acknowledged) -> bool:
        """Whether a write was only on a clone, a removed node or a disk that has lost it."""
        world = self.world
        names = world.network.in_site(ack.site, world.hosts)
        members = [x for x in names if world.census.status(x) != REMOVED]
        is_outside = bool(ack.acked) and all(world.census.status(x) == REMOVED for x in ack.acked)
        is_outside |= ack.node not in members or world.clones.serve(ack.node)
        is_outside |= world.hosts[ack.node].lost_ms >= ack.write.begun_ms
        return is_outside and not world.acks.holders(ack.write, members)

    def _too_high(self) -> list[str]:
        world = self.world
        limit_ms = 3 * world.config.probe_ms + 6 * (world.network.site_delay_ms + world.trip_ms)
        sites = dict.fromkeys(map(world.network.site_of, world.census.owners))
        return [
            f"{name} reports {lag['sites']}"
            for name, host in world.hosts.items()
            if host.node is not None and world.census.status(name) == IN
            for lag in (host.node.components.site_lag.report(),)
            if any(
                lag["sites"].get(source, {}).get(target, NEVER_MS) > limit_ms
                for source, target in permutations(sites, 2)
            )
        ]

    def is_idle(self) -> bool:
        return not self._too_high()

    def at_rest(self) -> None:
        for text in self._too_high():
            self.oracle.accuse("I26", b"", f"at rest, {text}")
