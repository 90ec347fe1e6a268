"""Injected bugs in batches of puts and in shared replication. They are sought in swarm seeds."""

from __future__ import annotations

from typing import Any

from dynamo.client.protocol import operations as client_operations
from dynamo.core.admin.site_lag import SiteLag
from dynamo.core.base import messages as m
from dynamo.core.coordinator.batches import Batches, PutBatch
from dynamo.core.coordinator.requests import Batch, Operations
from dynamo.core.coordinator.shared_replication import SharedReplication
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.sites import with_sites
from dynamo.sim.bugs.triggers import Trigger, scenario_with
from dynamo.sim.failures.faults import Stretch
from dynamo.sim.runs.environment import SHORT_FAILBACK

bug = BugRegistry("swarm")


def _in_stretches(*stretches: Stretch, **changes: Any) -> Trigger:
    """Describe a scenario that has these calm stretches, and almost no other load."""
    return scenario_with(
        nodes=3, clients=0, load_ms=1, stretches=stretches, forced=(SHORT_FAILBACK,), **changes
    )


CALM = _in_stretches(*[Stretch()] * 4)
REPEATED_FRAMES = _in_stretches(*[Stretch("disorder", after_ms=-1, for_ms=200)] * 4, r=1, w=3)
STAMPEDES = scenario_with(weights={"stampede": 1}, load_ms=500)
STOPPED_REPLICAS = scenario_with(
    "kill", nodes=3, clients=2, weights={"many": 1}, think_ms=150, forced=(SHORT_FAILBACK,)
)
SILENT_REPLICA = _in_stretches(Stretch("mute", on_replica=True, after_ms=-1, for_ms=100))
UNSENT_BATCHES = with_sites(
    (3, 3),
    load_ms=1,
    probe_ms=50,
    replica_timeout_ms=250,
    stretches=(Stretch("site", after_ms=-1, for_ms=200),),
    forced=(SHORT_FAILBACK,),
)


@bug("C2", "I12", trigger=REPEATED_FRAMES)
def batch_acknowledgement_counted_twice(patcher: Patcher) -> None:
    """A repeated acknowledgement of a batch counts toward W again."""
    real = Batches.count_acks

    def count_acks(self: Batches, sender: str, reqs: list[int]) -> None:
        for req in reqs:
            batch = self._operations.pending.get(req)
            if isinstance(batch, PutBatch) and sender not in batch.puts[req].awaited:
                batch.puts[req].awaited.append(sender)
        real(self, sender, reqs)

    patcher.set(Batches, "count_acks", count_acks)


@bug("C1: every operation ends", "I15", "I13", trigger=SILENT_REPLICA)
def batch_without_a_timer(patcher: Patcher) -> None:
    """A batch waits indefinitely for a replica that does not respond."""

    def add_batch(self: Operations, batch: Batch, due_ms: int) -> None:
        batch.open = True

    patcher.set(Operations, "add_batch", add_batch)


@bug("C7: a response shows the siblings that its context covers", "I1", "I35", "I6", trigger=CALM)
def batch_ignores_siblings(patcher: Patcher) -> None:
    """A put without a context is in a batch although its key has a value."""
    real = Batches._replaced

    def _replaced(
        self: Batches, batch: PutBatch, request: m.Put, storage_key: bytes, record: bytes
    ) -> Any:
        if request.context or batch.last_write_wins:
            return real(self, batch, request, storage_key, record)
        return dvv.decode(record[CHECKSUM_BYTES:]), {}

    patcher.set(Batches, "_replaced", _replaced)


@bug("C7: a batch updates all that a put does", "N0", trigger=CALM)
def batch_skips_the_expiry_index(patcher: Patcher) -> None:
    """A replica does not index the expiry of the rows that it receives in a batch."""
    real = Replica.overwrite_many

    def overwrite_many(self: Replica, rows: dict[bytes, m.BatchRow]) -> list[bytes]:
        patch = Patcher()
        patch.set(type(self.expiry_index), "update", lambda *_: None)
        try:
            return real(self, rows)
        finally:
            patch.clear()

    patcher.set(Replica, "overwrite_many", overwrite_many)


@bug("I26: the lag includes the puts in flight", "I26", trigger=UNSENT_BATCHES, rare=True)
def lag_ignores_batches(patcher: Patcher) -> None:
    """A node reports that another site has every write, although a batch still waits for it."""
    real = SiteLag._update_own

    def _update_own(self: SiteLag) -> None:
        operations = self._operations
        pending = operations.pending
        operations.pending = {req: op for req, op in pending.items() if not isinstance(op, Batch)}
        try:
            real(self)
        finally:
            operations.pending = pending

    patcher.set(SiteLag, "_update_own", _update_own)


@bug("C8", "I12", trigger=STAMPEDES)
def put_carried_with_other_options(patcher: Patcher) -> None:
    """A put is acknowledged at the W of a later put of its key."""
    patcher.set(SharedReplication, "_is_like", lambda self, op, first: True)


@bug("A response lists the bytes that were written", "I14", trigger=STAMPEDES)
def equal_payloads_not_restored(patcher: Patcher) -> None:
    """A client leaves the omitted payloads of equal siblings empty."""
    patcher.set(client_operations, "restore_repeats", lambda values, sources: None)


@bug("C7: a batch stores its hints", "I9", trigger=STOPPED_REPLICAS, rare=True)
def batch_without_hints(patcher: Patcher) -> None:
    """A batch stores no hint for a replica that is down."""
    patcher.set(Batches, "_store_hints", lambda *_: None)
