"""Runs bursts of puts in a calm ring, and injects a fault while a batch of them is in flight.

A node coordinates batches only while it is steady, which is rare during the load. The calm
stretches come before the load, on a reliable network and without forced branches. Each one waits
until the ring is calm, sends a few bursts, and injects at most one fault during the second.
"""

from __future__ import annotations

import random
from dataclasses import replace

from dynamo.core.cluster.ring import partition_of
from dynamo.core.coordinator.batches import PutBatch
from dynamo.sim.admin.operators import Step, StepRunner
from dynamo.sim.checkers.availability import has_tiny_tables
from dynamo.sim.clients.bursts import any_burst
from dynamo.sim.clients.client_profiles import ClientProfile
from dynamo.sim.clients.workload import SimClient
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.failures.faults import (
    BATCH_FAULTS,
    BEFORE_BATCH,
    NETWORK_PARTITIONS,
    PARTIAL,
    RING_CHANGE,
    Fault,
    Stretch,
)
from dynamo.sim.failures.nemesis import Nemesis
from dynamo.sim.runs.environment import SHORT_FAILBACK, configured
from dynamo.sim.runs.scenario import Draw

CLIENT = ClientProfile({}, timeout_ms=1_000)
BURSTS = 5  # in a stretch
BURSTS_IN_MOVE = 8  # a ring change takes longer to reach the partitions
BURST_MS = 50  # the time between two bursts, in addition to two round trips
RECOVERY_MS = 1_000  # the longest wait for a calm ring after a fault
POLL_MS = 50
FAULT_MS = (5, 30, 100, 200)
# These must last for several bursts, or until the nodes have next exchanged their replication lag.
LONG_FAULTS_MS = {"disorder": (300,), "site": (200, 800)}


def with_stretches(scenario: Draw, rng: random.Random) -> Draw:
    """Add calm stretches without faults. A batch needs a deadline beyond the replica timeout."""
    config = scenario.config
    if config.replica_timeout_ms >= config.timeout_ms_max:
        scenario = configured(scenario, replica_timeout_ms=config.timeout_ms_max // 3)
    count = 1 if has_tiny_tables(config) else rng.choice((5, 6, 7))
    return replace(scenario, stretches=(Stretch(),) * count)


def with_faults(scenario: Draw, rng: random.Random) -> Draw:
    """Give each calm stretch a fault, after which a restarted node soon has batches again."""
    applies = {"power": scenario.durability == "interval", "site": bool(scenario.sites)}
    kinds = [kind for kind in BATCH_FAULTS if applies.get(kind, True)]
    stretches = tuple(_stretch(rng, rng.choice(kinds)) for _ in scenario.stretches)
    return replace(scenario, stretches=stretches, forced=(*scenario.forced, SHORT_FAILBACK))


def _stretch(rng: random.Random, kind: str) -> Stretch:
    is_early = kind in BEFORE_BATCH and rng.random() < 0.7
    return Stretch(
        kind,
        on_replica=rng.random() < 0.5,
        after_ms=-1 if is_early else rng.choice((0, 0, 1, 3)),
        for_ms=rng.choice(LONG_FAULTS_MS.get(kind, FAULT_MS)) + rng.randrange(4),
        hold=rng.random() < 0.5,
    )


class CalmStretches:
    """Runs the stretches of a scenario, with one client in each site."""

    def __init__(
        self, scenario: Draw, world: CheckedWorld, nemesis: Nemesis, changes: StepRunner
    ) -> None:
        self._stretches = scenario.stretches
        self._world = world
        self._nemesis = nemesis
        self._changes = changes
        self._rng = random.Random(f"{scenario.seed}/stretches")
        self._interval_ms = BURST_MS + 4 * world.trip_ms
        groups_calls = any(client.groups_calls for client in scenario.habits if client)
        self.clients = [
            SimClient(
                f"b{i}",
                replace(CLIENT, site=site, groups_calls=groups_calls),
                world,
                random.Random(f"{scenario.seed}/bursts/{i}"),
                0,
            )
            for i, site in enumerate(dict.fromkeys(scenario.sites or ("",)))
        ]

    def run(self) -> None:
        """Run all stretches, once no node is in the failback period that follows its start."""
        world = self._world
        for host in world.hosts.values():
            if host.node is not None:
                world.run_until(host.when(host.node.components.batches._failback.until_ms))
        for stretch in self._stretches:
            client = self._rng.choice(self.clients)
            for number in range(BURSTS_IN_MOVE if stretch.kind == RING_CHANGE else BURSTS):
                until_ms = world.now_ms + self._interval_ms
                client.fork(any_burst(client), 0)
                world.attend(client)
                if stretch.kind and number == 1:
                    self._inject(stretch, client.site, until_ms)
                world.run_until(until_ms)
            self._await_calm()
            self._check_rows()

    def _check_rows(self) -> None:
        """Check what batches derive from their rows, before the load overwrites or repairs it."""
        for host in self._world.hosts.values():
            self._world.check_rows(host)
            is_intact = host.lost_ms < 0 and not self._nemesis.injected["block"]
            if host.node is not None and is_intact:
                host.node.replica.expiry_index.check()

    def _await_calm(self) -> None:
        world = self._world
        for _ in range(RECOVERY_MS // POLL_MS):
            if all(x.node and not x.node.detector.peers_not_up for x in world.hosts.values()):
                return
            world.run_until(world.now_ms + POLL_MS)

    def _inject(self, stretch: Stretch, site: str, until_ms: int) -> None:
        world = self._world
        if stretch.after_ms < 0:
            known = len(world.oracle.writes)
            while len(world.oracle.writes) == known and world.now_ms < until_ms:
                world.run_until(world.now_ms + 1)  # until the client has sent the burst
            writes = list(world.oracle.writes.values())[known:]
            names = self._replicas_of(self._rng.choice(writes).key, site) if writes else []
        else:
            while not (names := self._nodes_of_a_batch()) and world.now_ms < until_ms:
                world.run_until(world.now_ms + 1)
            world.run_until(world.now_ms + stretch.after_ms)
        if not names:
            return
        name = self._rng.choice(names[1:] or names) if stretch.on_replica else names[0]
        if stretch.kind == RING_CHANGE:
            step = Step(0, RING_CHANGE, (name,), weight=3, site=world.network.site_of(name))
            self._changes.add([step])
        else:
            self._nemesis.inject(self._fault(stretch, name))
        world.mark("batch met a fault")

    def _replicas_of(self, key: bytes, site: str) -> list[str]:
        world = self._world
        replicas = world.table.owners(partition_of(key, world.config.partitions))
        return world.network.in_site(site, replicas)

    def _nodes_of_a_batch(self) -> list[str]:
        """Return the coordinator of a put in a batch, and the replicas that it waits for."""
        for name, host in self._world.hosts.items():
            for req, op in host.node.operations.pending.items() if host.node else ():
                if isinstance(op, PutBatch):
                    return [name, *op.puts[req].awaited]
        return []

    def _fault(self, stretch: Stretch, name: str) -> Fault:
        world, kind = self._world, stretch.kind
        groups = (
            ((name,), tuple(x for x in world.hosts if x != name))
            if kind in NETWORK_PARTITIONS
            else ()
        )
        amount_ms = PARTIAL[kind][-1] if kind in PARTIAL else 0
        return Fault(world.now_ms, kind, name, stretch.for_ms, groups, stretch.hold, amount_ms)
