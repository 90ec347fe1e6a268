"""Checks availability (I13): a request must succeed if enough nodes were reachable throughout.

Requests may fail while too many nodes are down or the topology is changing. A failure is a
violation if all of these conditions hold:

    stable topology   no node or link has failed or recovered since well before the operation, so
                      all nodes have noticed the last change
    reliable network  no frame is lost, late or corrupt
    clean partition   the nodes that the client reaches are fully connected, and every other node is
                      down or unreachable from all of them
    enough nodes      W nodes can store a put, including fallback nodes for a sloppy quorum; R
                      synced replicas can serve a get; pw and pr are met by replicas
    enough time       each attempt can wait for a silent replica, there is an attempt for each
                      unresponsive node, and no timeout is shorter than the response takes

Only the nodes of the client's site count, so a request must succeed whatever happens to other sites
and to the links between sites. A request with `sites` must succeed if all hosts are reachable.

A request that may degrade needs only one node, which for a get must be a synced replica, and only
two attempts. So does a whole `modify` with a default, which needs no replica.

"Overloaded", "too many siblings" and "disk full" are correct responses at their limits, as is
rejecting an invalid request. (A put that meets full tables is reported as a timeout if an earlier
attempt may have been applied.) Without faults, a client must retry an overloaded node until its
deadline is near.
"""

from __future__ import annotations

from dynamo.client import errors
from dynamo.client.protocol.op import Op
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.cluster.ring import partition_of
from dynamo.core.quorum.levels import quorum
from dynamo.sim.checkers import lww
from dynamo.sim.checkers.checker import Checker
from dynamo.sim.checkers.convergence import is_synced
from dynamo.sim.checkers.degraded import may_degrade
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.world_view import EngineEndpoint, WorldView

VALID_ERRORS = (
    errors.Overloaded,
    errors.TooManySiblings,
    errors.DiskFull,
    errors.BadContext,
    errors.ConfigurationError,
    errors.KeyInvalid,
    errors.ValueTooLarge,
)
# The time that peers need to adjust to a clock that was frozen.
CLOCK_RECOVERY_MS = 2 * frames.DelayEstimator.WINDOW_MS + frames.DelayEstimator.MOMENT_MS
SLACK_MS = 60  # for node turns, round trips and the client's safety margin
RECOVERY_MS = 500  # beyond the suspicion timeout, for backlogs to drain and clients to retry


def settle_ms(config: Config) -> int:
    """The time within which all nodes notice that a node or link has failed or recovered."""
    return config.suspicion_ms + 3 * config.probe_ms + config.probe_timeout_ms + RECOVERY_MS


def has_tiny_tables(config: Config) -> bool:
    """Whether a few writes fill a node's tables, so that it responds with OVERLOADED."""
    return config.pending_ops_max < 64 or config.pending_bytes_max < 4_096


class AvailabilityChecker(Checker):
    """Checks that no request fails while enough nodes are reachable."""

    numbers = ("I13",)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self._settle_ms = settle_ms(world.config)

    def answered(self, client: EngineEndpoint, op: Op) -> None:
        if op.kind in (m.Put, m.Get, m.Range):
            self.check(client, op, op.started_ms, op.kind is m.Put)

    def check(self, client: EngineEndpoint, op: Op, started_ms: int, is_write: bool) -> None:
        """Check the last operation of a read or write that began at `started_ms`."""
        world = self.world
        if isinstance(op.error, errors.Overloaded) and op.failure and world.faultless:
            left_ms = op.deadline_ms - op.ended_ms
            if left_ms > (op.deadline_ms - op.started_ms) // 4 + SLACK_MS:
                text = f"{client.name} gave up with {left_ms} ms left: {op.error}"
                self.oracle.accuse("I13", op.key, text)
        if world.changed_ms + self._settle_ms > started_ms:
            return
        if op.response is not None:
            if any(host.node is None for host in world.hosts.values()):
                world.mark("served while somebody was down")
            return
        if op.error is None or isinstance(op.error, VALID_ERRORS) or client.engine.ring is None:
            return
        if isinstance(op.error, errors.WrongType) and op.flags & m.EDIT:
            return  # the client makes the change itself
        if started_ms < world.thawed_ms + CLOCK_RECOVERY_MS:
            return  # the thawed node's frames look old for a while, and are dropped as expired
        if not world.is_clear or any(what.startswith("forced") for what in world.marks):
            return
        capacities = [host.capacity for host in world.hosts.values() if host.capacity]
        if any(x.slow_until_ms + self._settle_ms > started_ms for x in capacities):
            return  # a slow host that catches up is a change of the topology too
        is_spanning = op.kind is not m.Range and op.params.sites
        hosts = (
            list(world.hosts) if is_spanning else world.network.in_site(client.home, world.hosts)
        )
        reachable = self._reachable_nodes(client.name, hosts)
        if reachable is None or (is_spanning and reachable != hosts):
            return
        exemption = self._exemption(op, started_ms, len(reachable) < len(hosts))
        reachable = [name for name in reachable if world.census.inside(name)]
        if op.pin and op.pin not in reachable:
            return
        if self._had_time(op, started_ms, len(hosts) - len(reachable), is_spanning) and all(
            self._are_enough(op, is_write, site, world.network.in_site(site, reachable))
            for site in dict.fromkeys([client.home, *map(world.network.site_of, hosts)])
        ):
            self.oracle.accuse(
                "I13",
                op.key,
                f"{client.name} could reach {', '.join(reachable)} throughout, "
                f"but failed: {op.error}",
                unless=exemption,
            )

    def _exemption(self, op: Op, started_ms: int, is_any_silent: bool) -> Exemption | None:
        clones = self.world.clones
        if op.maybe_applied and has_tiny_tables(self.world.config):
            return Exemption.OVERLOAD
        if op.at_most_once and op.maybe_applied and is_any_silent:
            return Exemption.STALLED_INCREMENT  # it waits only for the node that has it (T4)
        # It may ask only one node, and may have had the address of that node's clone.
        has_clone = op.pin in clones.fronts or clones.ended_ms.get(op.pin, -1) >= started_ms
        return Exemption.CLONE.when(has_clone)

    def _reachable_nodes(self, client: str, hosts: list[str]) -> list[str] | None:
        """Return the nodes on the client's side of a clean partition; None if it is not clean."""
        world = self.world
        joined = world.network.are_joined
        running = [
            x for x in hosts if world.hosts[x].node is not None and not world.hosts[x].paused
        ]
        reachable = [name for name in running if joined(client, name)]
        for name in reachable:
            if any(other != name and not joined(name, other) for other in reachable):
                return None
        for name in running:
            if name not in reachable and any(
                world.network.is_open(a, b)
                for other in reachable
                for a, b in ((name, other), (other, name))
            ):
                return None
        return reachable

    def _had_time(self, op: Op, started_ms: int, silent: int, is_spanning: int) -> bool:
        world = self.world
        if has_tiny_tables(world.config):  # rejections for overload may have used up the time
            started_ms = max(started_ms, op.asked_ms)
        time_ms = min(op.deadline_ms - started_ms, world.config.timeout_ms_max)
        if world.config.replica_timeout_ms < 2 * world.trip_ms:
            return False  # replicas time out before they can respond
        needed_ms = 3 * world.config.replica_timeout_ms + 6 * world.trip_ms + SLACK_MS
        needed_ms += 6 * world.network.site_delay_ms if is_spanning else 0
        if self._degrades(op):
            silent = min(silent, 1)
        return op.tries > silent and time_ms // op.tries >= needed_ms

    @staticmethod
    def _degrades(op: Op) -> bool:
        if op.kind is m.Range or not may_degrade(op):
            return False
        return not (op.flags & m.MODIFY and op.key.startswith(lww.PREFIX))

    def _are_enough(self, op: Op, is_write: bool, site: str, reachable: list[str]) -> bool:
        """Whether a site has enough nodes, during a move in each list that a write needs."""
        world = self.world
        partition = partition_of(op.key, world.config.partitions)
        if self._needs_synced_replica(op, reachable) and not any(
            name in reachable and is_synced(world.hosts[name], partition)
            for name in world.table.owners(partition)
        ):
            return False
        lists = world.table.write_sets(partition) if is_write else [world.table.owners(partition)]
        return all(
            (replicas := world.network.in_site(site, names))
            and self._is_met(op, is_write, replicas, reachable)
            for names in lists
        )

    def _needs_synced_replica(self, op: Op, reachable: list[str]) -> bool:
        """Whether this is a delete of the current value, outside a last-write-wins bucket."""
        if op.kind is not m.Put or not op.flags & m.DELETE or op.mode != m.AUTO:
            return False
        nodes = [self.world.hosts[name].node for name in reachable]
        return not any(
            node and node.components.visibility.is_last_write_wins(op.key) for node in nodes
        )

    def _is_met(self, op: Op, is_write: bool, replicas: list[str], reachable: list[str]) -> bool:
        config, world = self.world.config, self.world
        partition = partition_of(op.key, config.partitions)
        available = [name for name in replicas if name in reachable]
        requested, strictly = op.levels
        requested = 1 if self._degrades(op) else requested
        if not is_write:
            ready = [name for name in available if is_synced(world.hosts[name], partition)]
            r = self._level(requested, config.r, len(replicas))
            pr = self._level(strictly, 0, len(replicas)) if strictly else 0
            return len(ready) >= max(r, pr, 1)
        w = self._level(requested, config.w, len(replicas))
        pw = self._level(strictly, 0, len(replicas)) if strictly else 0
        disks = [host.disk for host in world.hosts.values()]
        if any(x.disk_full or x.short_ms >= op.started_ms for x in disks) or len(available) < pw:
            return False
        holders = len(available)
        if op.flags & m.SLOPPY:
            holders += min(len(reachable) - len(available), len(replicas) - len(available))
        return holders >= w and (bool(available) or bool(op.flags & m.SLOPPY and not pw))

    @staticmethod
    def _level(requested: int, own: int, replicas: int) -> int:
        if requested == m.ALL:
            return replicas
        return (
            quorum(replicas)
            if requested == m.QUORUM
            else min(requested or own or quorum(replicas), replicas)
        )


def availability_checker(world: WorldView) -> AvailabilityChecker:
    """Return a world's availability checker."""
    return next(checker for checker in world.judges if isinstance(checker, AvailabilityChecker))
