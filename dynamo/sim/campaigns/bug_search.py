"""Schedules seeds for each injected bug and records which invariant caught it.

Bugs are tried in order, each from seed 0. Seeds may run concurrently, so the lowest failing seed is
reported. The result does not depend on the number of workers.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Any

from dynamo.sim.bugs import BUGS, InjectedBug
from dynamo.sim.campaigns.jobs import Job, Outcome

# The invariants that runs check. Each must be the first to report some injected bug, because a
# check that never does so may be unable to fail.
INVARIANTS = (
    "I1",
    "I2",
    "I3",
    "I4",
    "I5",
    "I6",
    "I7",
    "I8",
    "I9",
    "I10",
    "I11",
    "I12",
    "I13",
    "I14",
    "I15",
    "I16",
    "I17",
    "I18",
    "I19",
    "I20",
    "I21",
    "I22",
    "I23",
    "I24",
    "I25",
    "I26",
    "I27",
    "I28",
    "I29",
    "I30",
    "I31",
    "I32",
    "I33",
    "I34",
    "I35",
    "I36",
    "I37",
    "I38",
    "I39",
    "I40",
    "I41",
    "I42",
    "I43",
    "I44",
    "X3",
    "G9",
    "D1",
    "D4",
    "L3",
)


@dataclass(slots=True)
class BugProgress:
    """One injected bug and the progress of the search for it."""

    bug: InjectedBug
    next_seed: int = 0
    ended: int = 0
    caught: Outcome | None = None

    @property
    def running(self) -> int:
        return self.next_seed - self.ended

    @property
    def seeds(self) -> int:
        """The seeds run up to and including the one that caught the bug; 0 if uncaught."""
        return self.caught.seed + 1 if self.caught is not None else 0

    @property
    def by(self) -> str:
        """The invariant that first reported the bug."""
        return self.caught.numbers[0] if self.caught is not None else ""


@dataclass(slots=True)
class BugSearch:
    """Searches for all injected bugs, or the named ones, with a limit on seeds per bug."""

    names: Sequence[str] = ()
    seeds_max: int = 300
    profile: str = "default"
    interrupted: bool = False
    progress: dict[str, BugProgress] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.progress = {name: BugProgress(BUGS[name]) for name in self.names or BUGS}

    def next_job(self) -> Job | None:
        """Return the next job, preferring an uncaught bug that no worker is running."""
        uncaught = [
            progress
            for progress in self.progress.values()
            if progress.caught is None and progress.next_seed < self.seeds_max
        ]
        if not uncaught:
            return None
        progress = next((progress for progress in uncaught if not progress.running), uncaught[0])
        seed = progress.next_seed
        progress.next_seed += 1
        bug, profile = progress.bug, progress.bug.profile_for(self.profile)
        draw = bug.draw(seed, profile) if bug.rare else None
        return Job(seed, profile, bug.name, draw, story=False, twice=bug.twice, brief=True)

    def add(self, outcome: Outcome) -> None:
        progress = self.progress[outcome.bug]
        progress.ended += 1
        number, _, text = next(iter(outcome.violations), ("", "", ""))
        if progress.bug.explains(number, text) and (
            progress.caught is None or outcome.seed < progress.caught.seed
        ):
            progress.caught = outcome

    @property
    def caught(self) -> list[BugProgress]:
        return [progress for progress in self.progress.values() if progress.caught is not None]

    @property
    def median_seeds(self) -> float:
        return median([progress.seeds for progress in self.caught]) if self.caught else 0.0

    @property
    def first_by(self) -> dict[str, int]:
        """The number of bugs that each invariant reported first."""
        counts: dict[str, int] = {}
        for progress in self.caught:
            counts[progress.by] = counts.get(progress.by, 0) + 1
        return dict(sorted(counts.items(), key=lambda item: _order(item[0])))

    @property
    def idle(self) -> list[str]:
        """The invariants that never reported a bug first. Empty unless all bugs were run."""
        return [number for number in INVARIANTS if number not in self.first_by and not self.names]

    @property
    def clean(self) -> bool:
        return len(self.caught) == len(self.progress) and not self.idle

    def progress_line(self, elapsed_s: float) -> str:
        """Return the progress line."""
        ended = sum(progress.ended for progress in self.progress.values())
        busy = [name for name, progress in self.progress.items() if progress.running > 0]
        rate = ended / elapsed_s if elapsed_s else 0.0
        return (
            f"{len(self.caught)} of {len(self.progress)} bugs caught · {ended:,} seeds, "
            f"{rate:.1f}/s · hunting {', '.join(busy[:2]) or 'none'}"
        )

    def plain(self) -> dict[str, Any]:
        """Return all results as JSON-serializable values."""
        return {
            "planted": len(self.progress),
            "caught": len(self.caught),
            "median_seeds": self.median_seeds,
            "clean": self.clean,
            "first_by": self.first_by,
            "idle": self.idle,
            "entries": [
                {
                    "name": name,
                    "story": progress.bug.description,
                    "source": progress.bug.source,
                    "breaks": list(progress.bug.invariants),
                    "caught": progress.caught is not None,
                    "seeds": progress.seeds or None,
                    "tried": progress.ended,
                    "by": progress.by or None,
                    "text": _text(progress),
                }
                for name, progress in self.progress.items()
            ],
        }


def _text(progress: BugProgress) -> str | None:
    if progress.caught is None:
        return None
    _, _, text = progress.caught.violations[0]
    return text


def _order(number: str) -> tuple[str, int]:
    """A sort key that puts I2 before I12."""
    digits = number.lstrip("INX")
    return number[:1], int(digits) if digits.isdigit() else 0
