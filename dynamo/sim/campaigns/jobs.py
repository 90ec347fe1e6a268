"""JSON-serializable jobs and outcomes.

They are exchanged with worker processes and appear in the output of `dynamo sim run --json`.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from dynamo.sim.runs.profiles import PROFILES
from dynamo.sim.runs.scenario import Draw

BROKEN, CRASHED, HUNG, DIFFERS = "broken", "crashed", "hung", "differs"
FAILURE_REASONS = {
    BROKEN: "an invariant was violated",
    CRASHED: "the process that ran it died",
    HUNG: "it did not finish in time",
    DIFFERS: "it ran differently in another process: something depends on hash order",
}


@dataclass(frozen=True, slots=True)
class Job:
    """One run for a worker: a seed of a profile, or an explicit scenario."""

    seed: int
    profile: str = "default"
    bug: str = ""  # the bug to inject in this run
    draw: Draw | None = None
    story: bool = True  # produce a timeline on failure, which costs a second run
    twice: bool = False  # run it in two processes, and compare
    digest: bool = True  # hash all events; a campaign needs this only for the runs it compares
    brief: bool = False  # stop at the first violation, which is enough to detect a bug
    coverage: bool = False  # record which functions of the core run

    def scenario(self) -> Draw:
        return PROFILES[self.profile](self.seed) if self.draw is None else self.draw


@dataclass(slots=True)
class Outcome:
    """The JSON-serializable result of one seed."""

    seed: int
    failure: str = ""  # "" or why the seed counts as failed, see FAILURE_REASONS
    violations: list[tuple[str, str, str]] = field(default_factory=list)  # invariant, key, text
    digest: str = ""
    nodes: int = 0
    ops: dict[str, int] = field(default_factory=dict)
    marks: dict[str, int] = field(default_factory=dict)
    steps: int = 0
    events: int = 0
    simulated_ms: int = 0
    broke_ms: int = -1
    retry_siblings: int = 0
    cpu_s: float = 0.0
    draw: str = ""  # a readable description of the scenario, for failed seeds
    story: str = ""  # the failure report
    twice: bool = False  # it ran in two processes
    profile: str = "default"
    bug: str = ""
    features: list[str] = field(default_factory=list)  # those that took effect, in table order
    exemptions: dict[str, int] = field(default_factory=dict)  # the violations that each excused
    functions: list[str] = field(default_factory=list)  # those that ran, if the job has `coverage`

    @property
    def numbers(self) -> list[str]:
        """The distinct violated invariants, in order of detection."""
        return list(dict.fromkeys(number for number, _, _ in self.violations))

    @property
    def reason(self) -> str:
        """A one-line description of the failure."""
        reason = FAILURE_REASONS.get(self.failure, "clean")
        return f"{reason}: {', '.join(self.numbers)}" if self.failure == BROKEN else reason
