"""Injected bugs that lose data only where two features meet. They are sought in swarm seeds."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from dynamo.client import merge
from dynamo.client.calls import deleting
from dynamo.client.merge import newest
from dynamo.core.base import messages as m
from dynamo.core.coordinator import put_options, reservations
from dynamo.core.coordinator.writes import Writes
from dynamo.core.node import Node
from dynamo.sim.bugs.available import isolated
from dynamo.sim.bugs.deletes import removed_node_believed
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.sites import CONTENDED_SITES, FIRST_SITE_REBUILT, READ_INVARIANTS, SITE_RETURNS
from dynamo.sim.bugs.triggers import scenario_with
from dynamo.sim.cluster.global_view import GlobalView

bug = BugRegistry("swarm")


@bug("I22: a merge that discards siblings needs a quorum", "I22", trigger=isolated(revise=1))
def modify_degrades_with_a_discarding_merge(patcher: Patcher) -> None:
    """`modify` with `merge.greatest` starts from its default if no replica is reachable."""
    patcher.set(merge, "discards_siblings", lambda merge: merge is newest)


@bug("C6: a put is acknowledged only when its own options are met", "I12", trigger=CONTENDED_SITES)
def overwritten_put_ignores_its_options(patcher: Patcher) -> None:
    """A put with `sites=2` shares the outcome of the local put that overwrites it."""

    def is_satisfied_by(request: m.Put, other: m.Put) -> bool:
        return put_options.is_satisfied_by(replace(request, sites=other.sites), other)

    patcher.set(reservations, "is_satisfied_by", is_satisfied_by)


@bug("I3: a delete takes effect or raises", "I3", trigger=isolated(2_000, invalidate=1))
def delete_without_a_replica_returns(patcher: Patcher) -> None:
    """A delete that reaches only fallback nodes returns normally, and the key survives."""
    patcher.set(Writes, "_check_delete", lambda self, op, clock: None)
    patcher.set(deleting, "was_stored_without_replica", lambda response: False)


@bug("Y6: a removed site may come back", "I3", "I1", "I4", "I6", trigger=SITE_RETURNS)
def removed_site_believed(patcher: Patcher) -> None:
    """A removed site restores all its rows without an operator, and resurrects purged keys."""
    removed_node_believed(patcher)


@bug("G9", "G9", *READ_INVARIANTS, trigger=FIRST_SITE_REBUILT)
def first_site_founds_again(patcher: Patcher) -> None:
    """A first site that has lost all its disks creates an empty ring while it is cut off."""
    empty_disk_creates_ring(patcher)


@bug("G9", "G9", trigger=scenario_with(load_ms=100, unmounts=True))
def empty_disk_creates_ring(patcher: Patcher) -> None:
    """Initial members create an empty ring when their disks are not mounted."""
    start = GlobalView.node

    def start_with_permit(self: GlobalView, *args: Any) -> Node:
        self.issue_permits()
        return start(self, *args)

    patcher.set(GlobalView, "node", start_with_permit)
