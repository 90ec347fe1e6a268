"""Replaces the siblings that a caller's earlier puts have left without its knowledge.

They come from puts with an unknown outcome (see `context_cache`), and from the first attempts of
resent puts (see `resent_puts`). No context of the caller covers them. If an acknowledged write has
no other siblings, it is repeated with the context of its response.
"""

from __future__ import annotations

from msgspec.structs import replace

from dynamo.client.calls.call_context import CallContext
from dynamo.client.causality.context_cache import ContextCache
from dynamo.client.causality.resent_puts import Sibling
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.values.intents import Action


def are_own(calls: CallContext, op: Op, contexts: ContextCache, replaces_own_writes: bool) -> bool:
    """Whether all siblings of an acknowledged write are earlier writes of its caller."""
    shared = calls.callers.shared
    if op.key not in shared.unknown_outcomes and op.key not in shared.resent:
        return False
    values, put_ids = op.response.values, op.response.put_ids or ()
    if len(put_ids) != len(values):
        return False
    payloads = [value[m.VALUE_PAYLOAD] for value in values]
    others = list(map(Sibling, payloads, put_ids, strict=True))
    if not op.flags & m.DELETE:
        if (own := Sibling(op.params.payload, op.put_id)) not in others:
            return False  # another write has already replaced it
        others.remove(own)
    if replaces_own_writes:
        others = shared.resent.without_copies(op.key, contexts.caller, others)
    return shared.are_own(op.key, contexts, others)


def repeat_op(calls: CallContext, op: Op) -> Op:
    """Build the write that replaces the siblings. A put keeps its place and its expiry."""
    params, response = op.params, op.response
    if not op.flags & m.DELETE:
        own = next(x for x in response.values if x[m.VALUE_PAYLOAD] == params.payload)
        params = params.as_rewrite(own[m.VALUE_STAMP_MS])
        if params.ttl_ms and not params.flags & m.KEEP_TTL and len(own) > m.VALUE_EXPIRES_MS:
            params = replace(params, expires_ms=own[m.VALUE_EXPIRES_MS])
    return calls.put_op(
        op.key,
        op.deadline_ms,
        params,
        response.context,
        Action.REPLACE if op.flags & m.DELETE else Action.REWRITE,
    )
