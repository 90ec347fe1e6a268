"""Generates membership changes, and the profile that uses them.

recipe      two nodes join and then two leave, with no other change (riak_kv#1754)
moves       one to five changes of any kind, in any order, at random intervals
crossing    two operators act simultaneously through different nodes
regret      a change that is aborted soon afterwards
"""

from __future__ import annotations

import random

from dynamo.sim.admin.operators import Step
from dynamo.sim.failures.faults import LINKS

NODES_MAX = 9
CALM = ("kill", "before", "after", "sending", "pause", "slow", "unreadable", "fsync", "skew")
VERBS = ("join", "join", "leave", "leave", "remove", "replace", "relieve", "reweight")


class StepGenerator:
    """Generates steps, tracking the expected members and the next unused name."""

    def __init__(
        self, rng: random.Random, names: list[str], load_ms: int, replica_count: int
    ) -> None:
        self._rng = rng
        self._members = list(names)
        self._next = len(names) + 1
        self._load_ms = load_ms
        self._least = replica_count
        self.steps: list[Step] = []

    def draw(self) -> tuple[Step, ...]:
        """Generate the steps of a seed, in time order."""
        kinds = (self._join_then_leave, self._moves, self._moves, self._concurrent, self._aborted)
        self._rng.choice(kinds)()
        return tuple(sorted(self.steps))

    def _at(self, share: float) -> int:
        return int(self._load_ms * share * self._rng.uniform(0.5, 1.0))

    def _add(self, at_ms: int, verb: str, names: tuple[str, ...], weight: int = 1) -> None:
        via = self._rng.randrange(NODES_MAX)
        self.steps.append(Step(at_ms, verb, names, via, weight))

    def _new_name(self) -> str:
        name = f"n{self._next}"
        self._next += 1
        self._members.append(name)
        return name

    def _leaver(self) -> str:
        name = self._rng.choice(self._members)
        self._members.remove(name)
        return name

    def _join_then_leave(self) -> None:
        first, second = self._at(0.2), self._at(0.5)
        joiners = (self._new_name(), self._new_name())
        self._add(first, "join", joiners)
        leavers = tuple(self._rng.sample(self._members[:-2], 2)) if len(self._members) > 4 else ()
        if leavers:
            self._add(first + second, "leave", leavers)

    def _moves(self) -> None:
        at_ms = 0
        for _ in range(self._rng.choice((1, 2, 3, 5))):
            at_ms += int(self._load_ms * self._rng.choice((0.02, 0.1, 0.3)) * self._rng.random())
            self._move(at_ms)

    def _move(self, at_ms: int) -> None:
        verb = self._rng.choice(VERBS)
        few = len(self._members) <= self._least
        if verb == "reweight":
            weight = self._rng.choice((1, 2, 3))
            self._add(at_ms, verb, (self._rng.choice(self._members),), weight)
        elif verb in ("replace", "relieve"):
            old = self._leaver()
            self._add(at_ms, verb, (old, self._new_name()))
        elif (verb == "join" or few) and self._next <= NODES_MAX:
            self._add(at_ms, "join", (self._new_name(),))
        elif not few:
            self._add(at_ms, "leave" if verb == "join" else verb, (self._leaver(),))

    def _concurrent(self) -> None:
        at_ms = self._at(0.4)
        for _ in range(2):
            self._move(at_ms + self._rng.choice((0, 0, 30, 300)))
        self._move(at_ms + self._at(0.3))

    def _aborted(self) -> None:
        at_ms = self._at(0.3)
        self._move(at_ms)
        self._add(at_ms + self._rng.choice((20, 100, 500, 2_000)), "abort", ())
        if self._rng.random() < 0.5:
            self._move(at_ms + self._at(0.4))


def kinds(rng: random.Random) -> tuple[str, ...]:
    """Choose the faults that accompany the changes. Only abandoned disks lose data."""
    if rng.random() < 0.25:
        return ()
    share = rng.choice((0.15, 0.3, 0.6))
    return tuple(kind for kind in (*CALM, *LINKS) if rng.random() < share)
