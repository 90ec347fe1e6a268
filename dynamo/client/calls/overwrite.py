"""Puts by a caller that has not read the key. They overwrite the current value.

    PUT v, with the last known context       the node holds a newer x: CONFLICT, with x
    PUT v, with the context of x             stored, replacing x

Each message replaces only what the client had received before sending it, so a delayed message
cannot overwrite later writes. The coordinator makes concurrent overwrites wait for the second round
(see `core.coordinator.reservations`). With several coordinators, the rounds continue until about a
quarter of the timeout is left. The put is then stored with the last context, at worst
as a sibling of newer writes.

All rounds share one put id. Otherwise, a first attempt that was stored late, read and replaced
would not be recognized, and the next round would overwrite its replacement. A merged value is a
different put and gets a new id.

A coordinator that lags behind the other replicas accepts a put without replacing the current value.
The acknowledgement then lists both, and the client writes its value again, as a new put:

    PUT v, with the last known context       stored; another replica holds x: PUT_OK, with v and x
    PUT v, with the context of both          stored, replacing them

Unread siblings are kept unless they are identical plain puts or a merge function absorbs them.
After one merge, every later round must merge too. A delete removes all siblings. A CONFLICT has
whole payloads only for a call that merges or reports them (see `core.base.omitted_payloads`).
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.responses import siblings_of
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import PutParams
from dynamo.core.base import messages as m
from dynamo.core.values.crdt import CRDT_TAG

# Takes a CONFLICT, and whether the put may already have been stored. Returns the replacement of its
# siblings, or None to keep them.
Absorb = Callable[[m.Conflict, bool], bytes | None]

LAST_SHARE = 4  # the last quarter of the timeout is reserved for finishing the call


def is_last_round(op: Op, began_ms: int) -> bool:
    """Whether the round after `op` must be the last of a call that started at `began_ms`.

    On a high-latency link, enough time must remain for two rounds.
    """
    left_ms = op.deadline_ms - op.ended_ms
    return left_ms <= max(
        (op.deadline_ms - began_ms) // LAST_SHARE, 2 * (op.ended_ms - op.asked_ms)
    )


def overwrite(op: Op, absorb: Absorb) -> Flow[Op]:
    """Execute a put in mode AUTO, and return its last operation."""
    yield op
    return (yield from continue_overwrite(op, absorb))


def continue_overwrite(op: Op, absorb: Absorb) -> Flow[Op]:
    """Like `overwrite`, for a put whose first round has finished."""
    flags, merged, began_ms = op.flags, False, op.started_ms
    while op.response is not None and isinstance(op.response, m.Conflict):
        context, values = op.response.context, siblings_of(op.response)
        mode = m.CAUSAL if is_last_round(op, began_ms) else m.AUTO
        payload: bytes | None = op.params.payload
        if merged or len(values) > 1:
            payload = absorb(replace(op.response, values=values), op.maybe_applied)
            merged = payload is not None and not flags & m.DELETE
            if payload is None and op.response.identical:
                payload = op.params.payload  # replace them like a single value
        if payload is None:
            op = next_round(op, context, mode, flags | m.UNREAD)
            if mode == m.CAUSAL:
                op.context = b""
        elif merged:
            flags &= ~m.PLAIN
            op = next_round_with_value(op, context, mode, payload)
        else:
            is_late = mode == m.CAUSAL and not flags & m.DELETE
            op = next_round(op, context, mode, flags | (m.UNREAD if is_late else 0))
        yield op
    return op


def replace_missed_value(op: Op, is_pinned: bool) -> Flow[Op]:
    """Replace the current value if an acknowledged overwrite has missed it. Return the last put.

    That put may have failed. Nothing else would remove the value, because later overwrites take
    the two for a conflict. It is replaced if the node has told it from one (see `core.rows.forks`),
    or if the put has replaced nothing.

    Another client may have read and replaced the value already, and the lagging coordinator would
    not know. Unless the client `is_pinned`, a replica that has both values therefore decides.
    """
    response = op.response
    if not op.flags & m.PLAIN or response.overwritten or (op.context and not response.behind):
        return op
    payloads = [value[m.VALUE_PAYLOAD] for value in response.values]
    if len(payloads) != 2 or op.params.payload not in payloads:
        return op
    if any(payload[:1] == CRDT_TAG for payload in payloads):
        return op  # a put never replaces a CRDT
    flags = op.flags & ~(m.RESERVE | m.UNREAD)
    omit = op.params.omit & ~m.OMIT_CONFLICTING  # the values of a CONFLICT are compared below
    params = replace(op.params, flags=flags, omit=omit, reservation=0)
    repeat = follow_up(op, params.with_flags(m.IF_SAME), m.AUTO)
    if not is_pinned and not op.sites:
        fallbacks = dict(response.stand_ins)
        repeat.pin = next((name for name in response.acked[1:] if name not in fallbacks), "")
    yield repeat
    if type(repeat.response) is m.Conflict:
        if any(value not in repeat.response.values for value in response.values):
            return op  # a concurrent write has replaced them
        repeat = next_round(repeat, response.context, m.CAUSAL, params.flags)
        own = response.values[payloads.index(params.payload)]
        repeat.params = repeat.params.as_rewrite(own[m.VALUE_STAMP_MS])
        yield repeat
        if type(repeat.response) is m.Conflict:
            return op
    return op if repeat.response is None and op.may_degrade else repeat


def follow_up(op: Op, params: PutParams, mode: int) -> Op:
    """Build a write that replaces all values in the acknowledgement of `op`.

    Time may be short, so it skips the nodes that `op` has asked in vain.
    """
    following = Op(m.Put, op.key, op.deadline_ms, params, mode, op.response.context, op.tries)
    following.uncertain = True
    following.asked = [node for node in op.asked if node.name != op.coordinator]
    following.tries += len(following.asked)
    return following


def next_round(op: Op, context: bytes, mode: int, flags: int) -> Op:
    """Build the next round of the same put."""
    following = _next(op, context, mode, replace(op.params, flags=flags))
    following.put_id = op.put_id
    if op.maybe_applied:
        following.sent = op.sent  # makes the coordinator look for the put id first
    return following


def next_round_with_value(op: Op, context: bytes, mode: int, payload: bytes) -> Op:
    """Build the next round with a different value, and therefore a new put id."""
    flags = op.flags & ~(m.UNREAD | m.PLAIN)
    return _next(op, context, mode, replace(op.params, flags=flags, payload=payload))


def _next(op: Op, context: bytes, mode: int, params: PutParams) -> Op:
    if type(op.response) is m.Conflict and op.response.reservation != params.reservation:
        params = replace(params, reservation=op.response.reservation)
    following = Op(m.Put, op.key, op.deadline_ms, params, mode, context, op.tries)
    following.ticket = op.ticket
    following.uncertain = op.maybe_applied
    return following
