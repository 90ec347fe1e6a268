"""Injected bugs that lose data only where two features meet. Plain swarm seeds find them."""

from __future__ import annotations

from dynamo.client import merge
from dynamo.client.merge import newest
from dynamo.sim.bugs.available import isolated
from dynamo.sim.bugs.registry import BugRegistry, Patcher

bug = BugRegistry("swarm")


@bug("I22: a merge that discards siblings needs a quorum", "I22", trigger=isolated(revise=1))
def modify_degrades_with_a_discarding_merge(patcher: Patcher) -> None:
    """`modify` with `merge.greatest` starts from its default if no replica is reachable."""
    patcher.set(merge, "discards_siblings", lambda merge: merge is newest)
