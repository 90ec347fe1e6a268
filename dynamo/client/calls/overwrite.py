"""Puts by a caller that has not read the key. They overwrite the current value.

Unless the coordinator may replace it at once (see `put_decision`), that takes two rounds:

    PUT v, with the last known context       the node holds a newer x: CONFLICT, with x
    PUT v, with the context of x             stored, replacing x

Concurrent overwrites wait for the second round (see `reservations`). With several coordinators, the
rounds continue until about a quarter of the timeout is left. The put is then stored with the last
context, at worst as a sibling of newer writes.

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
from dynamo.client.calls.call_context import CallContext
from dynamo.client.calls.responses import siblings_of
from dynamo.client.calls.rounds import follow_up, is_last_round, next_put, next_round, send
from dynamo.client.causality.context_cache import ContextCache
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.values.crdt import CRDT_TAG
from dynamo.core.values.intents import Action

# Takes a CONFLICT, and whether the put may already have been stored. Returns the replacement of its
# siblings, or None to keep them.
Absorb = Callable[[m.Conflict, bool], bytes | None]


class Overwrite:
    """The policy of an overwrite whose first round is `first` (see `rounds`)."""

    def __init__(self, first: Op, absorb: Absorb) -> None:
        self._first, self._absorb = first, absorb
        self._flags = first.flags
        self._has_merged = False

    def __call__(self, op: Op) -> Op:
        conflict, flags, is_delete = op.response, self._flags, self._flags & m.DELETE
        values, is_last = siblings_of(conflict), is_last_round(op, self._first.started_ms)
        action = Action.REPLACE if is_last else Action.OVERWRITE
        if self._has_merged or len(values) > 1:
            payload = self._absorb(replace(conflict, values=values), op.maybe_applied)
            self._has_merged = payload is not None and not is_delete
            if payload is not None and not is_delete:
                self._flags &= ~m.PLAIN
                params = replace(op.params, flags=op.flags & ~(m.UNREAD | m.PLAIN), payload=payload)
                return next_put(op, action, conflict.context, params)
            if payload is None and not conflict.identical:  # which are like a single value
                return next_round(
                    op, action, b"" if is_last else conflict.context, flags | m.UNREAD
                )
        is_late = is_last and not is_delete
        return next_round(op, action, conflict.context, flags | m.UNREAD if is_late else flags)


def replace_missed_value(calls: CallContext, op: Op, contexts: ContextCache) -> Flow[Op]:
    """Replace the current value if an acknowledged overwrite has missed it. Return the last put.

    That put may have failed. Nothing else would remove the value, because later overwrites take
    the two for a conflict. It is replaced if the node has told it from one (see `core.rows.forks`),
    or if the put has replaced nothing.

    Another client may have read and replaced the value already, and the lagging coordinator would
    not know. Unless the client has `via`, a replica that has both values therefore decides.
    """
    response = op.response
    has_replaced = op.context or response.replaced
    if not op.flags & m.PLAIN or response.overwritten or (has_replaced and not response.behind):
        return op
    payloads = [value[m.VALUE_PAYLOAD] for value in response.values]
    if len(payloads) != 2 or op.params.payload not in payloads:
        return op
    if any(payload[:1] == CRDT_TAG for payload in payloads):
        return op  # a put never replaces a CRDT
    flags = op.flags & ~(m.RESERVE | m.UNREAD)
    omit = op.params.omit & ~m.OMIT_CONFLICTING  # the values of a CONFLICT are compared below
    params = replace(op.params, flags=flags, omit=omit, reservation=0)
    repeat = follow_up(op, Action.IF_SAME, params)
    if not calls.options.via and not op.sites:
        fallbacks = dict(response.stand_ins)
        repeat.pin = next((name for name in response.acked[1:] if name not in fallbacks), "")

    def beside_newer_values(rejected: Op) -> Op | None:
        if rejected is not repeat or any(
            x not in rejected.response.values for x in response.values
        ):
            return None  # a concurrent write has replaced them
        own = response.values[payloads.index(params.payload)]
        following = next_round(rejected, Action.REWRITE, response.context, flags)
        following.params = following.params.as_rewrite(own[m.VALUE_STAMP_MS])
        return following

    last = yield from send(calls, repeat, contexts, beside_newer_values)
    is_optional = type(last.response) is m.Conflict or (last.response is None and op.may_degrade)
    return op if is_optional else last
