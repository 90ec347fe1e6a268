"""Injected bugs in which a put overwrites values that its caller has not seen."""

from __future__ import annotations

from typing import Any

from dynamo.client.calls import modifying, overwrite, rounds, write_back
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.queues import Queues
from dynamo.core.base import messages as m
from dynamo.core.cluster.ringtime import RingTime
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.intents import Action
from dynamo.sim.bugs.decisions import forget_earlier_attempts, replace_whole_row
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import UNDER_REPLICATED, crashing, scenario_with

bug = BugRegistry()

# Constant siblings, and clients that overwrite them unread through varying nodes.
UNREAD = scenario_with("isolate", wandering=True, weights={"read": 1, "blind": 2, "auto": 4})
# Clients read a key and then save it repeatedly while others write to it.
SAVING = scenario_with(weights={"save": 4, "blind": 1})
# Readers merge the siblings of frequent writers, which reject most write-backs.
MERGING = scenario_with(weights={"save": 2, "read": 1, "blind": 6}, merges=True, keys=1, lanes=4)
# Each client has its own coordinator, and the replicas stay divergent for a long time.
APART = scenario_with(
    apart=True,
    weights={"blind": 1, "auto": 2, "modify": 2},
    keys=8,
    load_ms=3_000,
    forced=UNDER_REPLICATED,
    exchange_ms=100_000,
)


@bug(
    "D4: nothing is replaced that its client was not shown",
    "I42",
    "I1",
    "I6",
    trigger=scenario_with(weights={"auto": 1}),
)
def auto_put_covers_what_is_held(patcher: Patcher) -> None:
    """A put without a prior read replaces values that its client never received."""
    replace_whole_row(patcher, lambda intent: intent.action is Action.OVERWRITE)


@bug("D8", "I42", "I1", "I6", trigger=scenario_with("slow", weights={"auto": 1}), profile="swarm")
def overwrite_ignores_later_changes(patcher: Patcher) -> None:
    """A plain put replaces a row's only value, even one that was stored after it was sent."""
    patcher.set(Replica, "is_unchanged_since", lambda self, storage_key, since_ms: True)


@bug(
    "D4: a compare-and-set that compares nothing",
    "I1",
    "I6",
    trigger=scenario_with(weights={"change": 1}),
)
def changed_though_it_was_not_the_same(patcher: Patcher) -> None:
    """A conditional write succeeds although the value has changed."""
    replace_whole_row(patcher, lambda intent: intent.action is Action.IF_SAME)


@bug("D5: one put, one id", "I4", trigger=crashing(weights={"auto": 1}), rare=True)
def each_round_another_put(patcher: Patcher) -> None:
    """A put that encounters unseen values continues under a new id."""

    def next_round(op: Op, action: Action, context: bytes, flags: int | None = None) -> Op:
        following = rounds.next_round(op, action, context, flags)
        following.put_id = b""
        return following

    patcher.set(overwrite, "next_round", next_round)
    patcher.set(modifying, "next_round", next_round)


@bug("D5: a change counts once", "I7", trigger=crashing(weights={"extend": 1}), rare=True)
def changed_anew_though_it_may_be_stored(patcher: Patcher) -> None:
    """`modify` reapplies its function to a value that may already include the change."""
    forget_earlier_attempts(patcher, modifying)


@bug("D4", "I1", "I6", trigger=UNREAD)
def unread_siblings_replaced(patcher: Patcher) -> None:
    """A put without a prior read replaces all siblings that its client received."""
    patcher.set(dvv, "overwrite_context", lambda clock, context: context)


@bug("D4", "I1", "I6", trigger=APART)
def siblings_that_are_missing_replaced(patcher: Patcher) -> None:
    """A node that holds only one of two siblings lets a put replace both without reading them."""
    real = dvv.overwrite_context

    def overwritten(clock: dvv.Clock, context: dvv.Context) -> dvv.Context:
        held = dvv.context_of(clock)
        if all(held.get(actor, 0) >= n for actor, n in context.items()):
            return real(clock, context)
        plain = [v for v in dvv.values_of(clock) if not v[dvv.FLAGS] & (dvv.UNREAD | dvv.TOMBSTONE)]
        return context if len(plain) < 2 else real(clock, context)

    patcher.set(dvv, "overwrite_context", overwritten)


@bug("D4", "I1", "I6", trigger=scenario_with(lanes=6, weights={"blind": 1, "auto": 4}, keys=1))
def turn_handed_on_with_siblings(patcher: Patcher) -> None:
    """A put queued behind another for the same key replaces the siblings that the first found."""
    real = Queues.ended

    def ended(self: Queues, op: Op) -> Op | None:
        following = real(self, op)
        if following is not None and op.response is not None and following.mode == m.AUTO:
            following.context = op.response.context
        return following

    patcher.set(Queues, "ended", ended)


@bug("D4", "I35", trigger=MERGING, profile="swarm")
def rejected_write_back_counts_as_read(patcher: Patcher) -> None:
    """After a rejected write-back, the caller's next put replaces the values in the CONFLICT."""
    real = rounds.record_unknown_outcome

    def record(calls: Any, op: Op, contexts: Any) -> None:
        if isinstance(op.response, m.Conflict) and op.params.stamp_ms:
            contexts.put(op.key, op.response.context, True)
        real(calls, op, contexts)

    patcher.set(rounds, "record_unknown_outcome", record)


@bug("D4", "I35", trigger=MERGING, rare=True)
def write_back_replaces_newer_values(patcher: Patcher) -> None:
    """A rejected write-back is repeated with the context of the CONFLICT."""

    def next_round(op: Op, action: Action, context: bytes, flags: int | None = None) -> Op:
        return rounds.next_round(op, action, op.response.context, flags)

    patcher.set(write_back, "next_round", next_round)


def _never_apart(patcher: Patcher) -> None:
    real = Replica.assign_dot

    def mint(
        self: Replica,
        partition: int,
        clock: dvv.Clock,
        context: dvv.Context,
        value: dvv.Value,
        update: dvv.ValueBuilder | None = None,
        separate_actor: bool = False,
        purged_actor: bytes = b"",
    ) -> tuple[dvv.Clock, bytes, int]:
        return real(self, partition, clock, context, value, update, False, purged_actor)

    patcher.set(Replica, "assign_dot", mint)


@bug("D4: no version vector covers one of them without the other", "I4", trigger=SAVING)
def values_not_kept_apart(patcher: Patcher) -> None:
    """A value shares an actor with older siblings, so it cannot be replaced on its own."""
    _never_apart(patcher)


@bug("D4", "I35", "I1", "I6", trigger=SAVING)
def own_context_covers_siblings(patcher: Patcher) -> None:
    """The context for replacing a writer's own value also covers older siblings."""

    def dot_of(clock: dvv.Clock, put_id: bytes) -> dvv.Context:
        return {
            actor: n for actor, n, values in clock if values and values[0][dvv.PUT_ID] == put_id
        }

    _never_apart(patcher)
    patcher.set(dvv, "dot_of", dot_of)


@bug("L3", "L3", "I1", "I6", "I36", trigger=scenario_with("skew"))
def own_clock_believed(patcher: Patcher) -> None:
    """Nodes use their local wall clocks for timestamps and expiry."""
    patcher.set(RingTime, "at", lambda self, now_ms, wall_ms: wall_ms)


@bug(
    "Equal results of two updates are a conflict",
    "I14",
    trigger=scenario_with(weights={"repeat": 1}),
)
def equal_updates_read_as_one(patcher: Patcher) -> None:
    """Equal siblings are reported as identical even if they are not plain puts."""
    real = dvv.are_identical

    def are_identical(values: list[dvv.Value]) -> bool:
        return real([dvv.with_flags(value, dvv.PLAIN) for value in values])

    patcher.set(dvv, "are_identical", are_identical)


@bug("A repeated plain put is not a conflict", "I14", trigger=scenario_with(weights={"repeat": 1}))
def plain_puts_not_marked(patcher: Patcher) -> None:
    """The coordinator stores a plain put without its mark."""
    patcher.set(dvv, "PLAIN", 0)
