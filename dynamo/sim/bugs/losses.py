"""Injected bugs in the reads and puts of a lost range (see `loss_drill`)."""

from __future__ import annotations

from dataclasses import replace

from dynamo.core.coordinator.id_lookup import IdLookup
from dynamo.core.rows.loss_ledger import LossLedger
from dynamo.core.rows.replica import Replica
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.runs.scenario import Draw
from dynamo.sim.runs.swarm import generate

bug = BugRegistry("swarm")


def _drill(scenario: Draw) -> Draw:
    return replace(generate(scenario.seed, (), "swarm", (3,)), load_ms=100, drills=True)


@bug("I40: 0.10.0 served what was left of a lost range", "I40", trigger=_drill)
def lost_range_served(patcher: Patcher) -> None:
    """A replica that has lost a range counts toward R as soon as it has synced."""
    patcher.set(Replica, "is_lost", lambda self, partition, storage_key: False)


@bug("I40: a lost table exposes older rows", "I40", trigger=_drill)
def old_row_taken_for_a_new_one(patcher: Patcher) -> None:
    """Any row in a lost range counts as written since the loss."""
    patcher.set(LossLedger, "_was_written_since", lambda self, partition, actor, value, loss: True)


@bug("I40: a condition on a lost row cannot be checked", "I40", trigger=_drill)
def conditional_put_on_a_lost_row(patcher: Patcher) -> None:
    """A coordinator takes a lost row for the key's current state."""
    patcher.set(IdLookup, "is_lost", lambda self, op, obj: False)
