"""Decides what a put does to a row. Single puts, batches and the fake client all call `decide`.

A put replaces only what its client had received before it sent the put (D4). If the row has more,
including tombstones, an overwrite gets CONFLICT, and the client sends another round with the new
context. A plain overwrite would discard that value anyway, so its first attempt may also replace
the row's only value, if the row has not changed since a response of this node that the put echoes:

    10:00:01   x is stored
    10:00:02   the client receives any response of this node
    10:00:03   it sends v, which replaces x. Had y been stored since 10:00:02, v would get CONFLICT

An overwrite of siblings that the client has not read is marked UNREAD. It replaces only the
siblings that are also UNREAD, so any number of such puts adds just one value.

CONFLICT tells a client that no node has stored its put. If another node may have, the put becomes a
sibling instead. If that could undo a delete, its outcome is reported as unknown.

Invariant
  D6  A put never replaces a value that was stored after the put was sent, except under last write
      wins or in a lost range.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.values import crdt, dvv
from dynamo.core.values.crdt_siblings import tombstone_payload
from dynamo.core.values.expiry import with_expiry
from dynamo.core.values.intents import Action, Intent
from dynamo.core.values.rewrites import as_rewrite, may_add_sibling, revives_expired_value
from dynamo.core.values.visible import visible_values


class BucketRules(msgspec.Struct, frozen=True, gc=False):
    """The properties of a key's bucket, and the ring's limit, that affect a put."""

    last_write_wins: bool
    default_ttl_ms: int
    siblings_max: int


class Row(msgspec.Struct, gc=False):
    """A coordinator's versions of a key, and what it knows about them and about one put."""

    clock: dvv.Clock
    wall_ms: int
    superseded: Collection[bytes] = ()  # put ids (D5)
    has_put: bool = False  # the put is in `clock`, or has been superseded
    may_be_elsewhere: bool = False  # another node may have stored an attempt of the put
    is_unchanged: bool = False  # since the response that the put's first attempt echoes
    can_fetch: bool = False  # the other replicas have not been asked for their rows yet
    may_be_behind: bool = False  # it may lack an acknowledged write

    def visible(self, last_write_wins: bool) -> list[dvv.Value]:
        """Return the values that a reader sees."""
        return visible_values(self.clock, last_write_wins, self.wall_ms, self.superseded)


class Store(msgspec.Struct, frozen=True, gc=False):
    """Store the put in place of what `context` covers, and mark it if it `is_unread`."""

    context: dvv.Context
    is_unread: bool = False


class Refuse(msgspec.Struct, frozen=True, gc=False):
    """Fail with this `Failed.code`."""

    code: int
    text: str


class Defer(Enum):
    """Store nothing until the client or this node has more information."""

    CONFLICT = "send the row to the client"
    NEED_ROW = "fetch the rows of the other replicas, and decide again"


type Decision = Store | Refuse | Defer


def decide(row: Row, intent: Intent, context: dvv.Context, bucket: BucketRules) -> Decision:
    """Return what becomes of a put whose client has seen `context`."""
    clock, action = row.clock, intent.action
    if action is Action.UPDATE or (clock and row.has_put):
        return _store(row, intent, context)
    if not intent.is_crdt and dvv.has_crdt(clock):
        # The CRDT may have been deleted, and a tombstone needs its current tags (T7, T8).
        if row.can_fetch and row.may_be_behind:
            return Defer.NEED_ROW
        if not intent.is_delete and (refusal := _refusal_for_crdt(row, bucket)):
            return refusal
    if action is Action.IF_EXISTS:
        if row.can_fetch and dvv.lacks_versions(clock, context):
            return Defer.NEED_ROW
        if not (row.visible(bucket.last_write_wins) and dvv.is_covered(clock, context)):
            if row.may_be_elsewhere:
                return Refuse(m.TIMED_OUT, "the value was not current when the write was resent")
            return Defer.CONFLICT
    if not clock or _is_allowed(row, intent, context, bucket):
        return _store(row, intent, context)
    if bucket.last_write_wins and not action.is_conditional:
        return Store(context)  # see `last_write_wins`
    if action is Action.ADD_SIBLING:
        return _add_sibling(row, bucket)
    if row.is_unchanged and _is_plain_overwrite(intent) and len(dvv.values_of(clock)) == 1:
        return Store(crdt.merge_contexts(context, dvv.context_of(clock)))
    if not row.may_be_elsewhere:
        return Defer.CONFLICT
    if action.is_conditional and not intent.is_delete and dvv.has_unseen_delete(clock, context):
        return Refuse(m.TIMED_OUT, "the key was deleted while the write was being resent")
    return _store(row, intent, context)


def _is_allowed(row: Row, intent: Intent, context: dvv.Context, bucket: BucketRules) -> bool:
    """Whether the row is as a put with a context requires."""
    clock, action, last_write_wins = row.clock, intent.action, bucket.last_write_wins
    if action is Action.REPLACE:
        return True
    if action is Action.REWRITE and not last_write_wins and may_add_sibling(intent, clock, context):
        return True
    if action is Action.ADD_SIBLING or not dvv.is_covered(clock, context):
        return False
    if not action.is_conditional:
        return not last_write_wins
    is_revival = intent.read_ms and revives_expired_value(
        intent, clock, context, row.visible(last_write_wins)
    )
    return not is_revival


def _is_plain_overwrite(intent: Intent) -> bool:
    return intent.action is Action.OVERWRITE and intent.is_plain and not intent.is_unread


def _store(row: Row, intent: Intent, context: dvv.Context) -> Store:
    """Supersede the context, except for siblings that the client has not read."""
    if not intent.is_unread or intent.action is Action.REPLACE:
        return Store(context, intent.is_unread)
    replaced = dvv.overwrite_context(dvv.release(row.clock, row.wall_ms), context)
    return Store(replaced, replaced is not context)


def _add_sibling(row: Row, bucket: BucketRules) -> Store | Refuse:
    count = len(row.visible(False))
    if count < bucket.siblings_max:
        return Store({})
    advice = "read them, and put one value with the context of that read"
    return Refuse(m.TOO_MANY_SIBLINGS, f"the key has {count} concurrent values: {advice}")


def _refusal_for_crdt(row: Row, bucket: BucketRules) -> Refuse | None:
    """Refuse a plain value for a key that holds only CRDTs, which it would silently replace."""
    visible = row.visible(bucket.last_write_wins)
    if not visible or not all(value[dvv.FLAGS] & dvv.CRDT for value in visible):
        return None
    kind = crdt.NAMES[crdt.kind_of(visible[0][dvv.PAYLOAD])]
    text = f"the key holds a {kind}, which a plain value cannot replace: delete it first"
    return Refuse(m.WRONG_TYPE, text)


def value_to_store(
    value: dvv.Value,
    request: m.Put,
    intent: Intent,
    *,
    row: Row,
    context: dvv.Context,
    decision: Store,
    bucket: BucketRules,
    ttl_start_ms: int,
) -> dvv.Value:
    """Complete a client's value with what it takes from the versions that it replaces."""
    clock, is_update = row.clock, intent.action is Action.UPDATE
    inherits = intent.keeps_expiry or is_update
    if value[dvv.EXPIRES_MS] or inherits:
        visible = row.visible(bucket.last_write_wins) if inherits else []
        is_fixed = request.expires_ms > 0 and intent.action is not Action.IF_EXISTS
        default_ms = bucket.default_ttl_ms
        value = with_expiry(
            value, request.flags, clock, context, visible, default_ms, ttl_start_ms, is_fixed
        )
    if decision.is_unread:
        value = dvv.with_flags(value, dvv.UNREAD)
    if intent.is_delete:
        return *value[: dvv.PAYLOAD], tombstone_payload(clock, decision.context)
    if intent.read_ms > 0 and not is_update:
        return as_rewrite(value, clock, intent.read_ms)
    return value
