"""Deterministic simulation: whole rings in one thread, with virtual time and injected faults.

    harness      `Ring` and `seeds`: a simulated ring for application tests, with real clients
    campaigns    running many seeds in worker processes
    bugs         injected bugs that the simulator must detect
    runs         a single run: scenario generation, final checks, reports and shrinking
    clients      simulated applications, using the production client engine
    admin        simulated operators that change and inspect the ring
    failures     fault schedules, and the limits on data loss
    cluster      the environment in which the production nodes run
    checkers     the invariants and their checkers
    hardware     simulated disks, processes, clocks and network

    from dynamo.sim import run
    report = run(7)
    assert not report.violations, report.story()

Start with `checkers.oracle`, which lists the invariants. Some names are not standard terms, and
remain because they are public:

    Draw                 a generated scenario
    Draw.weather         its network conditions
    Draw.habits          its client profiles
    World.judges         the checkers
    World.census         the global view of the membership
    World.doom           make a node crash in its next writing step
    Oracle.accuse        report a violation
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dynamo.sim.checkers.oracle import Oracle, Violation
    from dynamo.sim.cluster.world import World
    from dynamo.sim.harness.ring import Ring
    from dynamo.sim.harness.seeding import seeds
    from dynamo.sim.runs.simulation import Draw, Report, draw, run
    from dynamo.sim.runs.timeline import tell

# Layers from top to bottom. Each may import from those after it.
PACKAGES = (
    "harness",
    "campaigns",
    "bugs",
    "runs",
    "clients",
    "admin",
    "failures",
    "cluster",
    "checkers",
    "hardware",
)

__all__ = [
    "Draw",
    "Oracle",
    "Report",
    "Ring",
    "Violation",
    "World",
    "draw",
    "run",
    "seeds",
    "tell",
]

# Imported on first use: campaigns do not need the whole client, and `Ring` needs no checkers.
_MODULES = {
    "Ring": "harness.ring",
    "seeds": "harness.seeding",
    "Oracle": "checkers.oracle",
    "Violation": "checkers.oracle",
    "World": "cluster.world",
    "tell": "runs.timeline",
    **dict.fromkeys(("Draw", "Report", "draw", "run"), "runs.simulation"),
}


if not TYPE_CHECKING:  # type checkers must report unknown names

    def __getattr__(name: str) -> Any:
        if name not in _MODULES:
            raise AttributeError(f"module 'dynamo.sim' has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
