"""Helpers for injected bugs that change what a put does to its row."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from dynamo.core.coordinator import batches, writes
from dynamo.core.coordinator.put_decision import BucketRules, Decision, Row, Store, decide
from dynamo.core.values import dvv
from dynamo.core.values.intents import Action, Intent
from dynamo.sim.bugs.registry import Patcher

type Decide = Callable[[Row, Intent, dvv.Context, BucketRules], Decision]


def decide_with(patcher: Patcher, function: Decide) -> None:
    """Replace `decide` for single puts and for batches."""
    for module in writes, batches:
        patcher.set(module, "decide", function)


def decide_as(patcher: Patcher, action: Action, other: Action) -> None:
    """Treat the puts with one action as if they had another."""

    def wrongly(row: Row, intent: Intent, context: dvv.Context, bucket: BucketRules) -> Decision:
        if intent.action is action:
            intent = replace(intent, action=other)
        return decide(row, intent, context, bucket)

    decide_with(patcher, wrongly)


def replace_whole_row(patcher: Patcher, is_selected: Callable[[Intent], bool]) -> None:
    """Make some puts replace everything that their coordinator holds."""

    def wrongly(row: Row, intent: Intent, context: dvv.Context, bucket: BucketRules) -> Decision:
        if is_selected(intent):
            return Store(context | dvv.context_of(row.clock))
        return decide(row, intent, context, bucket)

    decide_with(patcher, wrongly)
