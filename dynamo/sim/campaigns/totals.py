"""Aggregates the outcomes of a campaign into totals, a verdict and a summary table.

A campaign passes if every seed finishes without a violation and repeated seeds give the same
digest. With `RARE_STATES_FROM` seeds or more, it must also reach `RARE_STATES_SHARE` of the states
in `rare_states.RARE_STATES`, so that it cannot pass by exercising nothing. A swarm campaign of that
size must instead exercise every legal pair of features, both in the same seed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import combinations
from typing import Any

from dynamo.sim.campaigns.jobs import Outcome
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.runs.features import ILLEGAL, Pair, legal_pairs

RARE_STATES_FROM = 500
RARE_STATES_SHARE = 0.95
PAIRS_LISTED = 20  # missed pairs in the summary table
FAULT = "fault "


class CampaignTotals:
    """Running totals over outcomes, which may arrive in any order."""

    def __init__(
        self,
        rare_states: Sequence[str] = (),
        require_states: bool = True,
        require_pairs: bool = False,
    ) -> None:
        self.rare_states = tuple(rare_states)
        self._require_states = require_states  # whether too few rare states fail the campaign
        self._require_pairs = require_pairs  # whether a missed pair of features does
        self.features: Counter[str] = Counter()  # the seeds that exercised each
        self.pairs: dict[Pair, int] = dict.fromkeys(legal_pairs(), 0)  # likewise
        self.exemptions = Counter({exemption.name.lower(): 0 for exemption in Exemption})
        self.functions: set[str] = set()  # those of the core that ran, if jobs record them
        self.seeds = 0
        self.twice = 0
        self.failed: list[Outcome] = []
        self.violations = 0
        self.ops: dict[str, int] = {}
        self.marks: dict[str, int] = {}
        self.steps = self.events = self.simulated_ms = self.retry_siblings = 0
        self.cpu_s = 0.0
        self._by_nodes: dict[int, tuple[int, float]] = {}  # nodes -> simulated ms, cpu seconds

    def add(self, outcome: Outcome) -> None:
        self.seeds += 1
        self.twice += outcome.twice
        if outcome.failure:
            self.failed.append(outcome)
        self.violations += len(outcome.violations)
        self.features.update(outcome.features)
        self.exemptions.update(outcome.exemptions)
        self.functions.update(outcome.functions)
        for pair in combinations(outcome.features, 2):
            self.pairs[pair] += 1
        self.steps += outcome.steps
        self.events += outcome.events
        self.simulated_ms += outcome.simulated_ms
        self.retry_siblings += outcome.retry_siblings
        self.cpu_s += outcome.cpu_s
        ms, cpu_s = self._by_nodes.get(outcome.nodes, (0, 0.0))
        self._by_nodes[outcome.nodes] = (ms + outcome.simulated_ms, cpu_s + outcome.cpu_s)
        for sums, counts in ((self.ops, outcome.ops), (self.marks, outcome.marks)):
            for what, count in counts.items():
                sums[what] = sums.get(what, 0) + count

    @property
    def hours(self) -> float:
        return self.simulated_ms / 3_600_000

    @property
    def ops_checked(self) -> int:
        return sum(self.ops.values())

    @property
    def events_per_s(self) -> float:
        return self.events / self.cpu_s if self.cpu_s else 0.0

    @property
    def speed(self) -> float:
        """Simulated time divided by CPU time: the speedup over real time on one core."""
        return self.simulated_ms / 1_000 / self.cpu_s if self.cpu_s else 0.0

    def speed_of(self, nodes: int) -> float:
        """Like `speed`, for rings of this size only."""
        ms, cpu_s = self._by_nodes.get(nodes, (0, 0.0))
        return ms / 1_000 / cpu_s if cpu_s else 0.0

    @property
    def faults(self) -> dict[str, int]:
        """Faults that were injected, by kind, the most frequent first."""
        counts = [(what, n) for what, n in self.marks.items() if what.startswith(FAULT)]
        return {what.removeprefix(FAULT): n for what, n in sorted(counts, key=lambda x: (-x[1], x))}

    @property
    def puts(self) -> dict[str, int]:
        """The puts that reached a node, those in batches, and those that then left one."""
        marks = {"total": "put received", "batched": "puts_batched", "separated": "puts_separated"}
        return {name: self.marks.get(mark, 0) for name, mark in marks.items()}

    @property
    def missed(self) -> list[str]:
        """States that were meant to be reached and never were."""
        return [what for what in self.rare_states if not self.marks.get(what)]

    @property
    def hit(self) -> int:
        return len(self.rare_states) - len(self.missed)

    @property
    def too_few_rare_states(self) -> bool:
        """Whether the campaign reached too few rare states for its number of seeds."""
        wanted = RARE_STATES_SHARE * len(self.rare_states)
        return self._require_states and self.seeds >= RARE_STATES_FROM and self.hit < wanted

    @property
    def missed_pairs(self) -> list[Pair]:
        """The legal pairs of features that no seed exercised."""
        return [pair for pair, seeds in self.pairs.items() if not seeds]

    @property
    def too_few_pairs(self) -> bool:
        """Whether the campaign missed a pair of features despite its number of seeds."""
        return self._require_pairs and self.seeds >= RARE_STATES_FROM and bool(self.missed_pairs)

    @property
    def clean(self) -> bool:
        return not (self.failed or self.too_few_rare_states or self.too_few_pairs)

    def plain(self) -> dict[str, Any]:
        """Return all results as JSON-serializable values."""
        return {
            "seeds": self.seeds,
            "violations": self.violations,
            "simulated_hours": round(self.hours, 3),
            "events": self.events,
            "ops_checked": self.ops_checked,
            "sometimes_hit": self.hit,
            "sometimes_defined": len(self.rare_states),
            "clean": self.clean,
            "ops": self.ops,
            "puts": self.puts,
            "events_per_s": round(self.events_per_s),
            "speed": round(self.speed, 1),
            "speed_five_nodes": round(self.speed_of(5), 1),
            "steps": self.steps,
            "cpu_s": round(self.cpu_s, 1),
            "faults": self.faults,
            "missed": self.missed,
            "features": {name: self.features[name] for name in sorted(self.features)},
            "pairs_legal": len(self.pairs),
            "pairs_covered": len(self.pairs) - len(self.missed_pairs),
            "pairs": {_label(pair): seeds for pair, seeds in self.pairs.items() if seeds},
            "pairs_missed": [_label(pair) for pair in self.missed_pairs],
            "pairs_illegal": {_label(pair): reason for pair, reason in ILLEGAL.items()},
            "ran_twice": self.twice,
            "retry_siblings": self.retry_siblings,
            "exemptions": dict(self.exemptions),
            "failed": [
                {
                    "seed": outcome.seed,
                    "failure": outcome.failure,
                    "numbers": outcome.numbers,
                    "violations": outcome.violations[:12],
                    "draw": outcome.draw,
                    "story": outcome.story,
                }
                for outcome in self.failed
            ],
        }

    def rows(self) -> list[tuple[str, str]]:
        """Return the campaign's summary table as (label, value) rows."""
        faults = ", ".join(f"{kind} {count:,}" for kind, count in self.faults.items()) or "none"
        ops = ", ".join(f"{count:,} {status}" for status, count in self.ops.items())
        speed = f"{self.events_per_s:,.0f} events/s and {self.speed:,.0f} x real time per core"
        if self.speed_of(5):
            speed += f", {self.speed_of(5):,.0f} x with five nodes"
        rows = [
            ("seeds", f"{self.seeds:,}, {self.twice:,} of them twice, in two processes"),
            ("failed", self._failed()),
            ("simulated", f"{self.hours:,.2f} hours, {self.events:,} events"),
            ("speed", speed),
            ("operations", f"{self.ops_checked:,} checked: {ops}"),
            ("puts", self._batched()),
            ("faults", f"{sum(self.faults.values()):,} injected: {faults}"),
            ("exemptions", self._describe_exemptions()),
        ]
        if self.rare_states:
            rows.append(("rare states", self._reached()))
        if self.features:
            rows.append(("feature pairs", self._covered()))
        return rows

    def _batched(self) -> str:
        total, batched, separated = self.puts.values()
        return (
            f"{total:,} reached a node, {batched:,} ({batched / max(total, 1):.0%}) coordinated "
            f"in batches, {separated:,} of those completed individually"
        )

    def _describe_exemptions(self) -> str:
        used = [f"{name} {count:,}" for name, count in self.exemptions.most_common() if count]
        return f"{self.exemptions.total():,} used: {', '.join(used)}" if used else "none used"

    def _covered(self) -> str:
        missed = self.missed_pairs
        text = f"{len(self.pairs) - len(missed):,} of {len(self.pairs):,} exercised"
        is_short = 0 < len(missed) <= PAIRS_LISTED
        return f"{text}; missed: {', '.join(map(_label, missed))}" if is_short else text

    def _failed(self) -> str:
        if not self.failed:
            return "none"
        kinds: dict[str, int] = {}
        for outcome in self.failed:
            for what in outcome.numbers or [outcome.failure]:
                kinds[what] = kinds.get(what, 0) + 1
        summary = ", ".join(f"{what} in {count}" for what, count in kinds.items())
        return f"{len(self.failed)}: {summary}"

    def _reached(self) -> str:
        missed = f"; missed: {', '.join(self.missed)}" if self.missed else ""
        return f"{self.hit} of {len(self.rare_states)} reached{missed}"


def _label(pair: Pair) -> str:
    return " + ".join(pair)
