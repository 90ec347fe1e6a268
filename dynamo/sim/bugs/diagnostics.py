"""Injected bugs in what the admin tools report (see `drill`)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from dynamo.admin import drain
from dynamo.admin.health import checks
from dynamo.admin.survey import Survey
from dynamo.core.admin.site_lag import SiteLag
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import Trigger
from dynamo.sim.runs.swarm import generate

bug = BugRegistry("swarm")


def _drill(*features: str) -> Trigger:
    return lambda x: replace(generate(x.seed, features, "swarm", (3, 4)), load_ms=100, drills=True)


@bug("I29: 0.5.0 counted the replicas that were up", "I29", trigger=_drill())
def unsynced_replica_called_readable(patcher: Patcher) -> None:
    """Health checks count an unsynced replica toward R."""
    patcher.set(Survey, "unsynced", lambda self: {})


@bug("I29: a write needs free disk space", "I29", trigger=_drill())
def full_disk_called_writable(patcher: Patcher) -> None:
    """Health checks count a node with a full disk toward W."""
    patcher.set(Survey, "disk_full", property(lambda self: []))


@bug("I29: a false alarm", "I29", trigger=_drill())
def one_failure_called_an_outage(patcher: Patcher) -> None:
    """Health checks require every replica for a read."""

    def below_n(self: Survey, level: int, without: Iterable[str] = ()) -> list[int]:
        return self.partitions_below(self.ring.n, without)

    patcher.set(Survey, "unreadable_partitions", below_n)
    patcher.set(Survey, "partitions_without_quorum", below_n)


@bug("I30: the guard must consider the other nodes", "I30", trigger=_drill())
def any_node_called_safe_to_stop(patcher: Patcher) -> None:
    """The stop guard never refuses."""
    patcher.set(drain, "check_safe_to_stop", lambda survey, name: None)


@bug("I31: a node that is up may still lack writes", "I31", trigger=_drill())
def recovering_ring_called_healthy(patcher: Patcher) -> None:
    """Health checks ignore pending hints and unsynced replicas."""
    kept = tuple(check for check in checks.CHECKS if check.name in ("keys", "nodes", "versions"))
    patcher.set(checks, "CHECKS", kept)


@bug("Z4: 0.5.0 ignored lost disks in the target site", "I26", trigger=_drill("sites"))
def lag_ignores_refilling_site(patcher: Patcher) -> None:
    """The lag is reported for a site whose replicas are unsynced."""
    patcher.set(SiteLag, "_unsynced_sites", lambda self: [])
