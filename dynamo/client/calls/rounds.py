"""The loop of every call that writes: send a put, and let a policy respond to each CONFLICT.

    policy                         after a CONFLICT, it sends
    `overwrite.Overwrite`          the same value with the new context, or one merged with siblings
    `modifying.read_modify_write`  the result of applying the caller's function to the new value
    `conditional.write_if`         a get, and another put if the condition still holds
    `write_back`                   a put that replaces only the siblings that have remained

The rounds of one value share a put id. Otherwise, a first attempt that was stored late, read and
replaced would not be recognized, and the next round would overwrite its replacement.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import CallContext
from dynamo.client.causality.context_cache import ContextCache
from dynamo.client.causality.uncertain_puts import UncertainPut
from dynamo.client.errors import Overtaken
from dynamo.client.protocol.op import PAUSE, Op
from dynamo.client.protocol.outcomes import shown_key
from dynamo.client.protocol.params import PutParams
from dynamo.core.base import messages as m
from dynamo.core.values.intents import Action

# Takes a finished get, or a put that got CONFLICT. Returns the next operation, or None to stop.
type Policy = Callable[[Op], Op | None]

LAST_SHARE = 4  # the last quarter of the timeout is reserved for finishing the call
TRY_AGAIN = "Try again, or use a longer timeout"
UNKNOWN = "Read the key to see if the write was applied: if it was, a retry can repeat it or fail"


def send(
    calls: CallContext, op: Op, contexts: ContextCache, policy: Policy = lambda op: None
) -> Flow[Op]:
    """Execute an operation and those that follow it. Return the last, which may have failed."""
    yield op
    return (yield from follow(calls, op, contexts, policy))


def follow(calls: CallContext, op: Op, contexts: ContextCache, policy: Policy) -> Flow[Op]:
    """Like `send`, for an operation that has finished."""
    while op.kind is m.Get or type(op.response) is m.Conflict:
        first, following = op, None
        try:
            if op.kind is m.Get:
                op = yield from calls.fresh(op.key, op)
            following = policy(op)
        except Exception:
            yield from _stop(calls, first, contexts)
            raise
        if following is None:
            yield from _stop(calls, first, contexts)
            return op
        op = following
        yield op
    if op.error is not None:
        record_unknown_outcome(calls, op, contexts)
    return op


def _stop(calls: CallContext, op: Op, contexts: ContextCache) -> Flow[None]:
    """End a call without a final write, and release its place in the key's queue."""
    record_unknown_outcome(calls, op, contexts)
    if op.ticket is not None and op.response is not None:
        release = Op(PAUSE, op.key, 0)
        release.ticket = op.ticket
        yield release


def record_unknown_outcome(calls: CallContext, op: Op, contexts: ContextCache) -> None:
    """Let the caller's next write replace an unacknowledged put, in case it has been stored."""
    if op.maybe_applied:
        basis = b"" if m.is_plain_overwrite(op.flags) else op.context
        put = UncertainPut(op.put_id, contexts.scope(), False, basis, op.ended_ms)
        calls.callers.shared.uncertain.record(op.key, put)


def record_uncovered(calls: CallContext, op: Op, contexts: ContextCache) -> None:
    """Let the caller's next write replace an acknowledged put that no context wholly covers."""
    put = UncertainPut(op.put_id, contexts.caller, True, b"", op.ended_ms)
    calls.callers.shared.uncertain.record(op.key, put)


def is_last_round(op: Op, began_ms: int) -> bool:
    """Whether the round after `op` must be the last of a call that started at `began_ms`.

    On a high-latency link, enough time must remain for two rounds.
    """
    left_ms = op.deadline_ms - op.ended_ms
    return left_ms <= max(
        (op.deadline_ms - began_ms) // LAST_SHARE, 2 * (op.ended_ms - op.asked_ms)
    )


def overtaken(full: bytes, maybe_applied: bool, advice: str = TRY_AGAIN) -> Overtaken:
    """Build the error for a write that lost to concurrent writes."""
    key = shown_key(full)
    outcome = "an earlier attempt may have been applied" if maybe_applied else "nothing was changed"
    text = f"the write to {key!r} conflicted with concurrent writes; {outcome}"
    hint = UNKNOWN if maybe_applied else advice
    return Overtaken(text, op="put", key=key, maybe_applied=maybe_applied, hint=hint)


def next_round(op: Op, action: Action, context: bytes, flags: int | None = None) -> Op:
    """Build the next round of the same put, with other `flags` if they are given."""
    params = op.params if flags is None else replace(op.params, flags=flags)
    following = next_put(op, action, context, params)
    following.put_id = op.put_id
    if op.maybe_applied:
        following.sent = op.sent  # makes the coordinator look for the put id first
    return following


def next_put(op: Op, action: Action, context: bytes, params: PutParams) -> Op:
    """Build a put that continues the call of `op` with another value, and so with a new put id."""
    if type(op.response) is m.Conflict and op.response.reservation != params.reservation:
        params = replace(params, reservation=op.response.reservation)
    params = params.for_action(action)
    following = Op(m.Put, op.key, op.deadline_ms, params, action.mode, context, op.tries)
    following.ticket = op.ticket
    following.uncertain = op.maybe_applied
    return following


def follow_up(op: Op, action: Action, params: PutParams) -> Op:
    """Build a write that replaces all values in the acknowledgement of `op`.

    Time may be short, so it skips the nodes that `op` has asked in vain.
    """
    following = next_put(op, action, op.response.context, params)
    following.ticket, following.uncertain = None, True
    following.asked = [node for node in op.asked if node.name != op.coordinator]
    following.tries += len(following.asked)
    return following
