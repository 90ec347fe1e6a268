"""Injected identity bugs: two processes that serve as the same node."""

from __future__ import annotations

from dynamo.core.recovery.duplicates import DuplicateDetector
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import scenario_with

bug = BugRegistry("clones")

CLONING = scenario_with("clone", every_ms=300, longest_ms=600, load_ms=4_000, gossip_ms=50)


@bug("a machine was cloned", "I11", trigger=CLONING)
def nobody_gives_up(patcher: Patcher) -> None:
    """Two processes with the same name keep serving and overwrite each other's address."""
    patcher.set(DuplicateDetector, "_yield_to", lambda self, claim, now_ms: None)
