"""Whole rings in one thread, under virtual time, with everything going wrong on purpose.

    campaigns    many runs, in several processes
    zoo          planted mistakes, each of which has to be found
    runs         one run: what its seed draws, its verdict, and its story for people
    clients      simulated applications, through the session of production
    admin        people who change the ring and look at it
    failures     what goes wrong, and the limit up to which that is allowed
    cluster      machines, clients and network around the nodes of production
    promises     what was promised, and who finds out that a promise was broken
    hardware     disks, processes, clocks that lie; frames late, lost, doubled, cut off
    ring         the same nodes and faults for the unit tests of applications: `Ring`, `seeds`

    from dynamo.sim import run
    report = run(7)
    assert not report.violations, report.story()

Read `promises.oracle` first: it says what the rest is for.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from dynamo import sources

if not sources.prefer():
    raise ImportError(
        "the simulator replaces methods, which compiled modules would not notice, and "
        f"{sources.compiled()[0]} is in use: import dynamo.sim before that, or set "
        f"{sources.VARIABLE}=0 in the environment"
    )

from dynamo.sim.cluster.world import World
from dynamo.sim.promises.oracle import Oracle, Violation
from dynamo.sim.runs.simulation import Draw, Report, draw, run
from dynamo.sim.runs.story import tell

if TYPE_CHECKING:
    from dynamo.testing import Ring, seeds

# From the top to the bottom: each may import from those after it.
PACKAGES = (
    "campaigns", "zoo", "runs", "clients", "admin", "failures", "cluster", "promises", "hardware",
)  # fmt: skip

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

# Public aliases of names in the test kit, which is built on top of this package because it needs
# threads and the environment. The simulator itself never uses them.
_ALIASES = {"Ring": "dynamo.testing.simring", "seeds": "dynamo.testing.seeding"}


def __getattr__(name: str) -> Any:
    if name not in _ALIASES:
        raise AttributeError(f"module 'dynamo.sim' has no attribute {name!r}")
    return getattr(import_module(_ALIASES[name]), name)
