"""Puts of callers who have not read the key: they replace what is there, whoever wrote it.

    A  PUT v, over what I was told last      the node holds x beyond that: CONFLICT, with x
    A  PUT v, over x                         stored, in place of x

So a frame replaces only what its client had been shown when it was sent, and one that is held up on
its way erases nothing that came after it. While others keep writing there may be many rounds. They
go on until about a quarter of the time is left; then the put is stored over what was shown last, at
worst beside what came since.

All rounds are one put, with one id. With a new id each, a first try that was stored late, read by
somebody, and replaced would be taken for another put, and erase what replaced it. Where a merge has
made another value of it, it is another put.

Siblings stay, as nobody has read them, unless a merge function takes them in: then the call has to
take in whatever it is shown from there on. A delete removes all of it.

A node of before protocol field `own` answers CONFLICT whatever the context is, so the same answer
twice means that nothing has changed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dynamo.client.calls.answers import siblings_of
from dynamo.client.calls.batch import Flow
from dynamo.client.protocol.op import TAIL_FLAGS, TAIL_PAYLOAD, TAIL_TTL_MS, Op
from dynamo.core.base import messages as m

# Of siblings and their context, what to write in their place; None where they stay. The last
# argument: whether the put may have been stored already.
Absorb = Callable[[list[Any], bytes, bool], bytes | None]

LAST_SHARE = 4  # the last quarter of its time is for bringing a call to its end


def is_last(op: Op, began_ms: int) -> bool:
    """Whether the round after `op` has to be the last one of a call that began at `began_ms`.

    Far from the ring a round takes long: there has to be time for two.
    """
    left_ms = op.deadline_ms - op.ended_ms
    return left_ms <= max(
        (op.deadline_ms - began_ms) // LAST_SHARE, 2 * (op.ended_ms - op.asked_ms)
    )


def overwrite(op: Op, absorb: Absorb) -> Flow[Op]:
    """Carry out a put that was made for mode AUTO; its last operation."""
    yield op
    return (yield from further(op, absorb))


def further(op: Op, absorb: Absorb) -> Flow[Op]:
    """The same for a put whose first round has ended."""
    flags, merged, began_ms = op.flags, False, op.started_ms
    while op.answer is not None and isinstance(op.answer, m.Conflict):
        context, values = op.answer.context, siblings_of(op.answer)
        is_known = context == op.context
        mode = m.CAUSAL if is_known or is_last(op, began_ms) else m.AUTO
        payload: bytes | None = op.tail[TAIL_PAYLOAD]
        if merged or len(values) > 1:
            payload = absorb(values, context, op.maybe_applied)
            merged = payload is not None and not flags & m.DELETE
            if payload is None and op.answer.identical:
                payload = op.tail[TAIL_PAYLOAD]  # they count as one value, which this put replaces
        if payload is None:
            # Only nodes that know UNREAD know what of a row this may replace.
            op = again(op, context, mode, flags | m.UNREAD)
            if mode == m.CAUSAL:
                op.context = b""
                op.mode = m.BLIND if is_known else m.CAUSAL
        elif merged:
            flags &= ~m.PLAIN
            op = anew(op, context, mode, payload)
        else:
            is_late = mode == m.CAUSAL and not is_known and not flags & m.DELETE
            op = again(op, context, mode, flags | (m.UNREAD if is_late else 0))
        yield op
    return op


def again(op: Op, context: bytes, mode: int, flags: int) -> Op:
    """The next round of the same put."""
    following = _next(op, context, mode, (*op.tail[:TAIL_FLAGS], flags, *op.tail[TAIL_TTL_MS:]))
    following.put_id = op.put_id
    if op.maybe_applied:
        following.sent = op.sent  # so that whoever gets it asks for its id before it is stored
    return following


def anew(op: Op, context: bytes, mode: int, payload: bytes) -> Op:
    """The next round with another value, and so another put."""
    w, pw, flags, ttl_ms, _ = op.tail
    return _next(op, context, mode, (w, pw, flags & ~(m.UNREAD | m.PLAIN), ttl_ms, payload))


def _next(op: Op, context: bytes, mode: int, tail: tuple[Any, ...]) -> Op:
    following = Op(m.Put, op.key, op.deadline_ms, tail, mode=mode, context=context, tries=op.tries)
    following.place = op.place
    following.uncertain = op.maybe_applied
    return following
