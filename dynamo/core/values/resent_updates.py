"""Drops the first attempt of a CRDT update that was resent to another node (T7).

The node that stored the first attempt may stay away for long. Its state then has contents that were
deleted since, or an expiry that was shortened. No context covers it, so it is recognised by its tag
(see `causal_context`), and dropped if a sibling has that tag and the state adds nothing to it.

The tags must therefore outlive the state that has them. They remain in an empty state:

    the state is             its tags are in
    updated                  the new state
    deleted                  the tombstone's payload, and then in the state of the next update
    released                 the payload of its released form
    replaced by other puts   the tombstone or the expired state, which stays as a hidden sibling
"""

from __future__ import annotations

from dynamo.core.base.messages import Malformed
from dynamo.core.values import crdt, dvv, packed
from dynamo.core.values.causal_context import CausalContext, tag_of_put
from dynamo.core.values.crdt_siblings import is_state

KEPT_VALUES_MAX = 3  # that a put leaves in its row for their tags


def as_resent(value: dvv.Value, size_max: int) -> dvv.Value:
    """Record in a whole state, such as an imported one, that its put was resent."""
    kind, known, removed, store = crdt.split_payload(value[dvv.PAYLOAD])
    context, stamp_ms = CausalContext(known, removed), max(1, value[dvv.STAMP_MS])
    context.resent[tag_of_put(value[dvv.PUT_ID])] = stamp_ms
    context.forget_old_tags(stamp_ms)
    payload = crdt.join_payload(kind, known, context.entries(), store)
    return (*value[: dvv.PAYLOAD], payload) if len(payload) <= size_max else value


def context_in(value: dvv.Value) -> CausalContext:
    """The causal context in a state or a tombstone. It is empty for any other value."""
    if value[dvv.PAYLOAD][:1] != crdt.CRDT_TAG:
        return CausalContext({})
    try:
        _, known, removed, _ = crdt.split_payload(value[dvv.PAYLOAD])
    except Malformed:
        return CausalContext({})  # reading the value reports the error
    return CausalContext(known, removed)


# --- keeping tags ---------------------------------------------------------------------------------


def tags_of(*values: dvv.Value) -> bytes:
    """The payload of a tombstone that replaces these values: b"", unless one of them has tags."""
    joined, kind = CausalContext({}), 0
    for value in values:
        context = context_in(value)
        if context.known or context.resent:
            joined.join(context)
            kind = crdt.kind_of(value[dvv.PAYLOAD])
    if not joined.resent:
        return b""
    return crdt.encode(crdt.CrdtState(kind, joined.known, joined.entries()))


def tombstone_payload(clock: dvv.Clock, context: dvv.Context) -> bytes:
    """The payload of a delete with this context."""
    states = [x for x in dvv.values_of(clock) if x[dvv.PAYLOAD][:1] == crdt.CRDT_TAG]
    if not states:  # an earlier tombstone counts as one
        return b""
    surviving = dvv.values_of(dvv.discard(clock, context))
    return tags_of(*[x for x in states if x not in surviving])


def may_have_tags(clock: dvv.Clock) -> bool:
    """A quick test of whether `values_to_keep` can return anything."""
    for _, _, values in clock:  # noqa: SIM110 - a generator takes three times as long
        if values and values[0][dvv.PAYLOAD][:1] == crdt.CRDT_TAG:
            return True
    return False


def values_to_keep(clock: dvv.Clock, wall_ms: int, keeps_deletes: bool) -> list[dvv.Entry]:
    """The latest entries that end in a dead value with recent tags, which a put must leave."""

    def has_tags(value: dvv.Value) -> bool:
        _, flags, _, expires_ms, _ = value
        is_expired = flags & dvv.CRDT and (flags & dvv.RELEASED or 0 < expires_ms <= wall_ms)
        if not (is_expired or (keeps_deletes and flags & dvv.TOMBSTONE)):
            return False
        context = context_in(value)
        context.forget_old_tags(wall_ms)
        return bool(context.resent)

    kept = [(actor, n, values[:1]) for actor, n, values in clock if values and has_tags(values[0])]
    return sorted(kept, key=lambda entry: entry[dvv.VALUES][0][dvv.STAMP_MS])[-KEPT_VALUES_MAX:]


def beside(
    kept: list[dvv.Entry], context: dvv.Context, value: dvv.Value
) -> tuple[dvv.Context, dvv.Value]:
    """Make a put leave these entries, but still win against them under last write wins."""
    put_id, flags, stamp_ms, expires_ms, payload = value
    context = dict(context)
    for actor, n, (dead,) in kept:
        context[actor] = min(context.get(actor, 0), n - 1)
        stamp_ms = max(stamp_ms, dead[dvv.STAMP_MS] + 1)
    return {x: n for x, n in context.items() if n}, (put_id, flags, stamp_ms, expires_ms, payload)


# --- dropping first attempts ----------------------------------------------------------------------


def without_first_attempts(clock: dvv.Clock) -> dvv.Clock:
    """Drop the states that a sibling makes redundant. Raises `Malformed`."""
    contexts = {value: context_in(value) for value in dvv.values_of(clock)}
    tagged = [value for value, context in contexts.items() if context.resent]
    duplicates = {}
    for actor, n, values in clock:
        if not (tagged and values and is_state(state := values[-1])):
            continue  # the format can drop only the oldest value of an actor
        own, tag = contexts[state], tag_of_put(state[dvv.PUT_ID])
        for other in tagged:
            # Two retries of one update would otherwise drop each other.
            is_later = tag_of_put(other[dvv.PUT_ID]) not in own.resent
            if is_later and tag in contexts[other].resent and _is_redundant(state, actor, other):
                duplicates[actor] = n - len(values) + 1
    return dvv.discard(clock, duplicates)


def _is_redundant(value: dvv.Value, actor: bytes, sibling: dvv.Value) -> bool:
    """Whether a state that `actor` has written would neither add to a sibling nor remove from it.

    It may contain several first attempts, so its actor's counter decides nothing.
    """
    state, other = packed.decode(value[dvv.PAYLOAD]), packed.decode(sibling[dvv.PAYLOAD])
    if packed.merge([state, other._replace(kind=state.kind, store=[])]).store:
        return False
    if sibling[dvv.FLAGS] & (dvv.TOMBSTONE | dvv.RELEASED) == dvv.TOMBSTONE:
        return True
    if not crdt.covers(other.known, {x: n for x, n in state.known.items() if x != actor}):
        return False
    return state.kind != other.kind or _contents(packed.merge([state, other])) == _contents(other)


def _contents(state: packed.PackedState) -> object:
    return crdt.value(crdt.decode(packed.encode(state)), bytes)
