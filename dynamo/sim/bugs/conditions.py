"""Injected bugs in conditional writes and `delete_all`."""

from __future__ import annotations

from typing import Any

from dynamo.client.calls import clearing, conditional
from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import CallContext
from dynamo.client.calls.responses import response_of
from dynamo.client.calls.scan import ScannedKey
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.values import dvv
from dynamo.sim.bugs.decisions import forget_earlier_attempts
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import LATE, LOSSY, scenario_with

bug = BugRegistry("conditions")

RACING = scenario_with(weights={"race": 1}, clients=2, load_ms=600)
# Forwarded puts often get no response in time, so the node that forwarded them stores them.
RESENDING = scenario_with(weights={"race": 1}, via="n1", weather=LATE, timeout_ms=900, lanes=8)
CLEARING = scenario_with(weights={"clear": 1}, clients=2, load_ms=600)


@bug("I17: check, then act", "I17", trigger=RACING)
def condition_checked_only_by_the_client(patcher: Patcher) -> None:
    """A conditional write is sent as an ordinary put, so every racing call succeeds."""
    real = conditional.conditional_put

    def conditional_put(*args: Any) -> Op:
        op = real(*args)
        op.mode = m.CAUSAL
        return op

    patcher.set(conditional, "conditional_put", conditional_put)


@bug("I17: a write replaces its caller's own writes", "I17", trigger=RACING)
def touch_compares_whole_contexts(patcher: Patcher) -> None:
    """After a `touch` of a row with a hidden version, its caller's next write keeps the value."""
    patcher.set(conditional, "covers_values", lambda context, read: context == read.context)


@bug("I17: expiry does not change the context", "I17", trigger=RACING)
def missing_value_matches(patcher: Patcher) -> None:
    """`if_match` accepts a key whose value has expired or been deleted."""
    real = conditional._matches
    patcher.set(conditional, "_matches", lambda read, etag: not read.values or real(read, etag))


@bug(
    "I17: unknown outcomes",
    "I17",
    trigger=scenario_with(weights={"race": 1}, weather=LOSSY),
    rare=True,
)
def unknown_outcome_reported_as_failed_condition(patcher: Patcher) -> None:
    """A conflict counts as a failed condition although an earlier attempt may have been applied."""
    forget_earlier_attempts(patcher, conditional)


@bug("I17: a resent write does not undo a delete", "I17", trigger=RESENDING, rare=True)
def resent_conditional_put_stored_beside_a_delete(patcher: Patcher) -> None:
    """A fallback node stores a conditional put although it has a delete that the put lacks."""
    patcher.set(dvv, "has_unseen_delete", lambda clock, context: False)


@bug("I1: concurrent writes survive delete_all", "I1", "I6", trigger=CLEARING)
def delete_all_removes_newer_writes(patcher: Patcher) -> None:
    """After a conflict, `delete_all` reads the key again and deletes whatever it finds."""
    real = clearing.delete_scanned

    def delete_scanned(calls: CallContext, scanned: ScannedKey) -> Flow[bool]:
        if (yield from real(calls, scanned)):
            return True
        op = calls.get_op(scanned.full, calls.deadline_ms())
        yield op
        response_of(op)
        return (yield from real(calls, scanned._replace(op=op)))

    patcher.set(clearing, "delete_scanned", delete_scanned)


@bug("I17: a new sibling does not replace the old value", "I17", trigger=CLEARING)
def delete_all_skips_conflicts(patcher: Patcher) -> None:
    """`delete_all` skips a key that gained a sibling, leaving the scanned value in place."""
    real = clearing.delete_scanned

    def delete_scanned(calls: CallContext, scanned: ScannedKey) -> Flow[bool]:
        op = next(real(calls, scanned))
        yield op
        return isinstance(response_of(op), m.PutOk)

    patcher.set(clearing, "delete_scanned", delete_scanned)
