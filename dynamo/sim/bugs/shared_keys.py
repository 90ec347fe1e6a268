"""Injected bugs in what the client's calls add to replication: rewrites, retries and own puts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from msgspec import structs

from dynamo.client.calls import operations, write_back, writing
from dynamo.client.calls.call_context import CallContext
from dynamo.client.causality.caller_contexts import CallerContexts
from dynamo.client.causality.own_puts import OwnPuts
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import PutParams
from dynamo.core.base import messages as m
from dynamo.core.coordinator import put_decision
from dynamo.core.coordinator.visibility import Visibility
from dynamo.core.coordinator.writes import Writes
from dynamo.core.values import expiry
from dynamo.core.values.intents import Action
from dynamo.core.values.last_write_wins import TimestampIncrements
from dynamo.sim.bugs.decisions import decide_as
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import UNDER_REPLICATED, scenario_with

bug = BugRegistry("swarm")

MERGING = scenario_with(weights={"read": 2, "blind": 1}, merges=True)
MERGING_BY_DEFAULT = scenario_with(weights={"read": 2, "blind": 1}, merges=True, write_back=None)
# Concurrent calls of `modify` on different coordinators leave siblings, which they then merge.
MODIFYING = scenario_with(weights={"amend": 3, "remove": 2, "blind": 2}, apart=True, keys=1)
# Readers merge many siblings, some of which the coordinator of their write-back has not received.
LAGGING = scenario_with(
    weights={"read": 1, "blind": 8},
    merges=True,
    keys=1,
    lanes=4,
    wandering=True,
    forced=UNDER_REPLICATED,
)
STALLED_REWRITES = scenario_with(weights={"outlive": 1}, wall_spread_ms=10, timeout_ms=900, lanes=4)
FANNING_OUT = scenario_with(weights={"fan_out": 1}, clients=2, load_ms=500)


@bug("0.9.0: a get undid an acknowledged put", "I4", trigger=MERGING)
def write_back_counts_as_a_new_write(patcher: Patcher) -> None:
    """A merged value is newer than the values that it merges."""
    patcher.set(write_back, "as_rewrite", lambda params, read: params)


@bug("0.9.0: the last merge of modify undid an acknowledged put", "I4", trigger=MODIFYING)
def last_merge_counts_as_a_new_write(patcher: Patcher) -> None:
    """The last merge of `modify`, and a repetition of a put, are newer than what they replace."""
    real = PutParams.as_rewrite
    patcher.set(PutParams, "as_rewrite", lambda self, stamp_ms: real(self, 0))


@bug("D4: a write-back replaces only what it merges", "I35", trigger=LAGGING, rare=True)
def write_back_omits_a_value_in_transit(patcher: Patcher) -> None:
    """A repeated write-back takes a value that its coordinator lacks for a replaced one."""
    patcher.set(write_back, "_shows_replacements", lambda conflict, read: True)


@bug("0.9.0: a merged value undid a delete", "I17", trigger=MODIFYING, rare=True)
def rewrite_stored_beside_a_delete(patcher: Patcher) -> None:
    """A merged value is stored although its key has been deleted since the read."""
    patcher.set(put_decision, "may_add_sibling", lambda intent, clock, context: True)


@bug(
    "0.9.0: modify erased acknowledged changes under last write wins",
    "I17",
    trigger=scenario_with(weights={"contend": 1}),
)
def last_attempt_of_modify_wins(patcher: Patcher) -> None:
    """Under last write wins, a `modify` that can merge makes its last attempt unconditional."""
    real = CallContext.read_before_write

    def read_before_write(self: CallContext, op: Op) -> m.GetOk:
        return structs.replace(real(self, op), last_write_wins=None)

    patcher.set(CallContext, "read_before_write", read_before_write)
    decide_as(patcher, Action.REWRITE, Action.REPLACE)


@bug("D5", "I4", "I3", "I6", trigger=scenario_with(weights={"retry": 1}, load_ms=500))
def named_puts_ignored(patcher: Patcher) -> None:
    """A node does not supersede the puts that a put names by their ids."""
    real = Writes._create_operation

    def operation(self: Writes, client: Any, request: m.Put, *rest: Any) -> Any:
        return real(self, client, structs.replace(request, replaces=()), *rest)

    patcher.set(Writes, "_create_operation", operation)


@bug("0.9.0: a value outlived its TTL", "I20", "I36", trigger=STALLED_REWRITES)
def rewrite_restarts_an_expired_ttl(patcher: Patcher) -> None:
    """A value that expires during `modify`, `resolve` or a merging get has its whole TTL again."""
    patcher.set(Visibility, "expiry_origin", lambda self, key, visible: 0)
    patcher.set(expiry, "_last_expired", lambda values, now_ms: [])


@bug("0.9.0: an expired value returned", "I36", trigger=STALLED_REWRITES)
def touch_revives_an_expired_value(patcher: Patcher) -> None:
    """A `touch` succeeds although the value has expired since its read."""
    patcher.set(put_decision, "revives_expired_value", lambda *_: False)


@bug("must_exist never recreates a key", "I36", trigger=STALLED_REWRITES)
def must_exist_ignored_by_the_node(patcher: Patcher) -> None:
    """A put with IF_EXISTS is stored although the value has expired since its read."""
    decide_as(patcher, Action.IF_EXISTS, Action.IF_SAME)


@bug(
    "0.9.0: ttl and modify broke on a busy last-write-wins key",
    "L3",
    trigger=scenario_with(weights={"flood": 1}, clients=1, acts=1, wall_spread_ms=10, load_ms=300),
)
def timestamps_outrun_the_clock(patcher: Patcher) -> None:
    """Every last-write-wins put increments the timestamp of its key."""
    patcher.set(
        TimestampIncrements, "stamp_after", lambda self, key, highest_ms, first: highest_ms + 1
    )


@bug("0.9.0: 400 puts of one client left 301 siblings", "I35", trigger=FANNING_OUT)
def overlapping_puts_left_behind(patcher: Patcher) -> None:
    """A put replaces only the last of the puts that overlapped before it."""
    patcher.set(OwnPuts, "context_for", lambda self, basis: basis)


@bug("a thread that has read a key replaces only what it has seen", "I35", trigger=FANNING_OUT)
def reader_replaces_puts_of_other_threads(patcher: Patcher) -> None:
    """A thread joins the contexts of other threads although it has read the key itself."""
    real = CallerContexts.own_puts

    def own_puts(self: CallerContexts, key: bytes) -> OwnPuts | None:
        return real(CallerContexts(self._shared_contexts), key)

    patcher.set(CallerContexts, "own_puts", own_puts)


@bug(
    "with plain_writes, earlier reads do not count",
    "I35",
    trigger=scenario_with(weights={"modify": 1}, plain_writes=1.0, load_ms=300),
)
def plain_writes_ignored(patcher: Patcher) -> None:
    """A put is based on its caller's read, despite `plain_writes`."""
    real = writing.put

    def put(calls: CallContext, *rest: Any) -> Any:
        calls.options = replace(calls.options, plain_writes=False)
        return real(calls, *rest)

    patcher.set(writing, "put", put)


@bug("0.10.0: a get revived a deleted key", "I35", trigger=MERGING_BY_DEFAULT, profile="swarm")
def few_siblings_written_back(patcher: Patcher) -> None:
    """A get with default options writes back the merged value of two siblings."""
    patcher.set(operations, "MANY_SIBLINGS", 2)
