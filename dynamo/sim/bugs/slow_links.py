"""Injected bugs that appear with slow links and hot keys."""

from __future__ import annotations

from typing import Any

from dynamo.core.coordinator.fanout import Fanout
from dynamo.core.coordinator.forwarding import ForwardOperation
from dynamo.core.hints.hint_delivery import HintDelivery
from dynamo.core.hints.hints import Hints
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.runs.profiles import wan
from dynamo.sim.runs.scenario import Draw

bug = BugRegistry("wan")


def _wan_scenario(scenario: Draw) -> Draw:
    return wan(scenario.seed)


@bug("I9: a slow link is not a failure", "I9", trigger=_wan_scenario)
def replica_timeout_ignores_round_trip(patcher: Patcher) -> None:
    """A put stores hints for distant replicas before they can respond."""
    patcher.set(Fanout, "_due_ms", lambda self, op, name: 0)


@bug("I9: a slow link is not a failure", "I9", trigger=_wan_scenario)
def forwarding_ignores_round_trip(patcher: Patcher) -> None:
    """A request is forwarded again before a distant replica can respond."""
    patcher.set(
        ForwardOperation,
        "due_ms",
        lambda self, sent_ms, timeout_ms, round_trip_ms, deadline_ms=0: 0,
    )


@bug("H1: later puts replicate themselves", "I9", trigger=_wan_scenario)
def hot_key_keeps_its_hint(patcher: Patcher) -> None:
    """A hint that refers to the local row is kept if that row changed during delivery."""
    real = HintDelivery._end

    def end(self: HintDelivery, req: int) -> bool:
        real(self, req)
        return False

    patcher.set(HintDelivery, "_end", end)


@bug("H1", "I9", trigger=_wan_scenario)
def identical_hint_taken_as_unchanged(patcher: Patcher) -> None:
    """A hint that refers to the local row is deleted although a later put wrote it again."""
    real = Hints.add_own

    def add_own(self: Hints, *args: Any) -> None:
        unchanged = set(self.unchanged)
        real(self, *args)
        self.unchanged |= unchanged

    patcher.set(Hints, "add_own", add_own)
