"""The condition of a node decides which background jobs run, and whose timers cause a step."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from dynamo.core.background import Background
from dynamo.core.base.turn import Turn

ALWAYS = {"rollback", "marks", "bootstrap", "gossip", "scanning", "changes", "loss_outcomes"}
WRITERS = {
    *("hint_delivery", "site_lag", "moves", "exchange", "returning", "row_handover"),
    *("expiry_rebuilder", "tombstone_gc", "value_release", "quarantined_keys"),
}
ALL = ALWAYS | WRITERS | {"row_gate", "scrub", "tree_rebuilder"}
PAUSED_TIMERS = {"rollback", "bootstrap", "gossip", "scanning", "tree_rebuilder"}


@pytest.mark.parametrize(
    ("condition", "jobs", "timers"),
    [
        ("healthy", ALL, ALL - {"marks", "loss_outcomes"}),
        ("claiming", {"rollback"}, {"rollback"}),
        ("in doubt", ALL - WRITERS, {"rollback", "row_gate", "gossip"}),
        ("paused", ALL - WRITERS - {"scrub"}, PAUSED_TIMERS | {"row_gate"}),
        ("withdrawn", ALWAYS, {"gossip"}),
        ("in doubt, paused", ALL - WRITERS - {"scrub"}, {"rollback", "row_gate", "gossip"}),
        ("in doubt, withdrawn", ALWAYS, {"gossip"}),
        ("paused, withdrawn", ALWAYS | {"tree_rebuilder"}, PAUSED_TIMERS),
        ("in doubt, paused, withdrawn", ALWAYS | {"tree_rebuilder"}, {"rollback", "gossip"}),
    ],
)
def test_a_condition_selects_the_jobs_and_their_timers(condition, jobs, timers):
    parts, turn = MagicMock(), Turn()
    for name in ALL:
        getattr(parts, name).next_due_ms.return_value = 7
    parts.marks.quarantine_due_ms.return_value = parts.exchange.paused_due_ms.return_value = None
    parts.read_ahead.earliest_retry_ms.return_value = 0
    turn.is_paused = "paused" in condition
    trust = MagicMock(
        claims_only="claiming" in condition,
        in_doubt="in doubt" in condition,
        is_withdrawn="withdrawn" in condition,
    )
    context = SimpleNamespace(turn=turn, trust=trust, started_ms=0)
    background = Background(context, parts, MagicMock())

    background.run(0)

    assert {name for name in ALL if getattr(parts, name).run.called} == jobs
    assert {name for name in ALL if getattr(parts, name).next_due_ms.called} == timers
    assert parts.exchange.run_paused.called == (condition == "paused")
    assert parts.exchange.paused_due_ms.called == (condition == "paused")
    assert background.due_ms == 7
