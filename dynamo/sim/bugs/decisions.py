"""Helpers for injected bugs that change what becomes of a put."""

from __future__ import annotations

from collections.abc import Callable
from types import ModuleType
from typing import Any

from msgspec.structs import replace

from dynamo.client.calls import rounds
from dynamo.client.calls.batch import Flow
from dynamo.client.calls.rounds import Policy
from dynamo.client.protocol.op import Op
from dynamo.core.cluster.items import Properties
from dynamo.core.coordinator import batches, writes
from dynamo.core.coordinator.put_decision import Decision, Row, Store, decide
from dynamo.core.values import dvv
from dynamo.core.values.intents import Action, Intent
from dynamo.sim.bugs.registry import Patcher

type Decide = Callable[[Row, Intent, dvv.Context, Properties], Decision]


def decide_with(patcher: Patcher, function: Decide) -> None:
    """Replace `decide` for single puts and for batches."""
    for module in writes, batches:
        patcher.set(module, "decide", function)


def decide_as(patcher: Patcher, action: Action, other: Action) -> None:
    """Treat the puts with one action as if they had another."""

    def wrongly(row: Row, intent: Intent, context: dvv.Context, bucket: Properties) -> Decision:
        if intent.action is action:
            intent = replace(intent, action=other)
        return decide(row, intent, context, bucket)

    decide_with(patcher, wrongly)


def replace_whole_row(patcher: Patcher, is_selected: Callable[[Intent], bool]) -> None:
    """Make some puts replace everything that their coordinator holds."""

    def wrongly(row: Row, intent: Intent, context: dvv.Context, bucket: Properties) -> Decision:
        if is_selected(intent):
            return Store(context | dvv.context_of(row.clock))
        return decide(row, intent, context, bucket)

    decide_with(patcher, wrongly)


def forget_earlier_attempts(patcher: Patcher, module: ModuleType) -> None:
    """Make the policies of a module take CONFLICT as proof that no attempt was stored."""

    def send(calls: Any, op: Op, contexts: Any, policy: Policy = lambda op: None) -> Flow[Op]:
        def forgetful(last: Op) -> Op | None:
            last.uncertain = False
            return policy(last)

        return rounds.send(calls, op, contexts, forgetful)

    patcher.set(module, "send", send)
