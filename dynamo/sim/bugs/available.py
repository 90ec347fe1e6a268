"""Injected bugs in `always_available`, and in the handling of hot keys."""

from __future__ import annotations

from dataclasses import replace

from msgspec.structs import replace as replace_fields

from dynamo.client.calls.call_context import CallContext
from dynamo.client.calls.responses import response_of
from dynamo.core.base import messages as m
from dynamo.core.coordinator.put_state import PutOperation
from dynamo.core.coordinator.reads import GetOperation, Reads
from dynamo.core.coordinator.requests import Operation
from dynamo.core.coordinator.reservations import Reservations
from dynamo.core.coordinator.writes import Writes
from dynamo.core.quorum.levels import is_degradable
from dynamo.core.values import web_session
from dynamo.core.values.intents import Action, Intent
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import Trigger, scenario_with
from dynamo.sim.failures.faults import Fault
from dynamo.sim.hardware.network import NetworkConditions
from dynamo.sim.runs.scenario import Draw

bug = BugRegistry("available")


def isolated(load_ms: int = 800, **weights: int) -> Trigger:
    """One node and most of the clients are cut off from the rest of the ring."""
    trigger = scenario_with(
        weights=weights, always_available=True, keys=12, load_ms=load_ms, timeout_ms=600
    )
    sides = ("n1", "c0", "c2", "c3"), ("n2", "n3", "n4", "n5", "c1")

    def with_partition(scenario: Draw) -> Draw:
        return replace(trigger(scenario), faults=(Fault(100, "split", "n1", load_ms, sides),))

    return with_partition


def contended(**weights: int) -> Trigger:
    """Many clients write one key."""
    slow = NetworkConditions(jitter_ms=15)
    return scenario_with(
        weights=weights,
        keys=1,
        clients=8,
        lanes=1,
        load_ms=600,
        weather=slow,
        replica_timeout_ms=80,
    )


@bug("R4: only a synced replica knows that a key is missing", "I22", trigger=isolated(read=1))
def fallback_reports_a_missing_key(patcher: Patcher) -> None:
    """A degraded read reports a key as missing although only a fallback node responded."""
    real = Reads.respond

    def respond(self: Reads, op: GetOperation) -> None:
        if not op.acked:
            op.acked, op.owners = [self._me], (self._me,)
        real(self, op)

    patcher.set(Reads, "respond", respond)


@bug("I22: last write wins discards unseen values", "I22", trigger=isolated(discard=1))
def modify_degrades_under_last_write_wins(patcher: Patcher) -> None:
    """`modify` succeeds without a quorum in a last-write-wins bucket."""

    def allow_degrading(self: Operation, level: int, flags: int) -> None:
        self.may_degrade = is_degradable(level, flags)

    patcher.set(Operation, "allow_degrading", allow_degrading)


@bug("I22: a condition needs a quorum", "I22", trigger=isolated(guard=1))
def conditional_calls_degrade(patcher: Patcher) -> None:
    """`add`, `if_match=` and `pop` succeed without a quorum."""
    inherited = property(lambda calls: calls.availability, lambda calls, flags: None)
    patcher.set(CallContext, "conditional_availability", inherited)


@bug(
    "I13: `modify` with a default needs no replica",
    "I13",
    trigger=isolated(1_500, amend=1),
    rare=True,
)
def modify_needs_a_replica(patcher: Patcher) -> None:
    """`modify` with a default fails if only fallback nodes are reachable."""
    patcher.set(CallContext, "read_before_write", lambda self, op: response_of(op))


@bug("C5: a response without a quorum says so", "I12", trigger=isolated(blind=1))
def degraded_write_not_reported(patcher: Patcher) -> None:
    """A put that may degrade is acknowledged at once, as if it had its quorum."""
    real = vars(PutOperation)["has_quorum"].fget
    patcher.set(PutOperation, "has_quorum", property(lambda op: op.may_degrade or real(op)))


@bug("C6, D4: a put never replaces a later write", "I23", trigger=contended(auto=1), profile="hot")
def reservation_number_ignored(patcher: Patcher) -> None:
    """A put overwrites waiting puts that began after its last round was sent."""
    real = Reservations.take_overwritten

    def take_overwritten(self: Reservations, op: PutOperation) -> list[PutOperation]:
        op.request = replace_fields(op.request, reservation=self._operations.last_req)
        return real(self, op)

    patcher.set(Reservations, "take_overwritten", take_overwritten)


@bug(
    "C6: read-modify-write conflicts are kept",
    "I23",
    trigger=contended(auto=3, amend=1),
    profile="hot",
)
def read_modify_write_overwritten(patcher: Patcher) -> None:
    """The write of a `modify` waits for a reservation, and counts as overwritten."""
    real = Writes._store_locally

    def store_locally(self: Writes, op: PutOperation) -> bool:
        if op.request.flags & m.IF_SAME:
            op.request = replace_fields(op.request, flags=m.SLOPPY | m.RESERVE | m.PLAIN)
            op.intent, op.may_wait = Intent(Action.OVERWRITE), True
        return real(self, op)

    patcher.set(Writes, "_store_locally", store_locally)


@bug("T5: a logout wins", "I24", trigger=contended(session=1), profile="hot")
def edit_supersedes_a_revocation(patcher: Patcher) -> None:
    """A coordinator merges a session's fields although the session has been revoked."""
    real = web_session.merge
    patcher.set(web_session, "merge", lambda records: real(x for x in records if not x.ended))
