"""Decides what a put does to a row. Single puts, batches and the fake client all call `decide`.

A put replaces only what its client had received before it sent the put (D4). If the row has more,
including tombstones, an overwrite gets CONFLICT, and the client sends another round with the new
context. A plain overwrite would discard that value anyway, so its first attempt may also replace
the row's only value, if the row has not changed since a response of this node that the put echoes.

An overwrite of siblings that the client has not read is marked UNREAD. It replaces only the
siblings that are also UNREAD, so any number of such puts adds just one value.

CONFLICT tells a client that no node has stored its put. If another node may have, the put becomes a
sibling instead. If that could undo a delete, its outcome is reported as unknown.

Invariant
  D8  A put never replaces a value that was stored after the put was sent, except under last write
      wins or in a lost range.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.cluster.items import NEWEST, Properties
from dynamo.core.coordinator.requests import Rejected
from dynamo.core.values import crdt, dvv
from dynamo.core.values.expiry import with_expiry
from dynamo.core.values.intents import Action, Intent
from dynamo.core.values.resent_updates import tombstone_payload
from dynamo.core.values.rewrites import as_rewrite, may_add_sibling, revives_expired_value
from dynamo.core.values.touches import has_unseen_touch, is_extension, is_touched_since
from dynamo.core.values.visible import visible_values


class Row(msgspec.Struct, gc=False):
    """A coordinator's versions of a key, and what it knows about them and about one put."""

    clock: dvv.Clock
    wall_ms: int
    siblings_max: int
    superseded: Collection[bytes] = ()  # put ids (D5)
    has_put: bool = False  # the put is in `clock`, or has been superseded
    may_be_elsewhere: bool = False  # another node may have stored an attempt of the put
    is_unchanged: bool = False  # since the response that the put's first attempt echoes
    can_fetch: bool = False  # the other replicas have not been asked for their rows yet

    def visible(self, bucket: Properties) -> list[dvv.Value]:
        """Return the values that a reader sees."""
        return visible_values(self.clock, bucket.conflicts == NEWEST, self.wall_ms, self.superseded)


class Store(msgspec.Struct, frozen=True, gc=False):
    """Store the put in place of what `context` covers."""

    context: dvv.Context
    unread: dvv.Context | None = None  # if it is marked UNREAD, the context that its client sent


class Defer(Enum):
    """Store nothing until the client or this node has more information."""

    CONFLICT = "send the row to the client"
    NEED_ROW = "fetch the rows of the other replicas, and decide again"


type Decision = Store | Defer | Rejected


def decide(row: Row, intent: Intent, context: dvv.Context, bucket: Properties) -> Decision:
    """Return what becomes of a put whose client has seen `context`."""
    clock, action = row.clock, intent.action
    if action is Action.UPDATE or (clock and row.has_put):
        return _store(row, intent, context)
    if action.needs_value and row.can_fetch and dvv.lacks_versions(clock, context):
        return Defer.NEED_ROW
    if not intent.is_crdt and dvv.has_crdt(clock):
        if row.can_fetch:  # it may have been deleted, and a tombstone needs its tags (T7, T8)
            return Defer.NEED_ROW
        visible = row.visible(bucket)
        if visible and all(x[dvv.FLAGS] & dvv.CRDT for x in visible) and not intent.is_delete:
            kind = crdt.NAMES[crdt.kind_of(visible[0][dvv.PAYLOAD])]
            text = f"the key holds a {kind}, which a plain value cannot replace: delete it first"
            return Rejected(m.WRONG_TYPE, text)
    if action.needs_value and not _has_read_value(row, action, context, bucket):
        if row.may_be_elsewhere:
            return Rejected(m.TIMED_OUT, "the value was not current when the write was resent")
        return Defer.CONFLICT
    if not clock or action is Action.REPLACE:
        return _store(row, intent, context)
    if bucket.conflicts == NEWEST and not action.is_conditional:
        return Store(context)  # see `last_write_wins`
    if action is Action.ADD_SIBLING:
        if (count := len(row.visible(bucket))) < row.siblings_max:
            return Store({})
        advice = "read them, and put one value with the context of that read"
        return Rejected(m.TOO_MANY_SIBLINGS, f"the key has {count} concurrent values: {advice}")
    if _meets_condition(row, intent, context, bucket):
        return _store(row, intent, context)
    is_plain_overwrite = action is Action.OVERWRITE and intent.is_plain and not intent.is_unread
    if is_plain_overwrite and row.is_unchanged and len(dvv.values_of(clock)) == 1:
        return Store(crdt.merge_contexts(context, dvv.context_of(clock)))
    if not row.may_be_elsewhere:
        return Defer.CONFLICT
    if action.is_conditional and not intent.is_delete and dvv.has_unseen_delete(clock, context):
        return Rejected(m.TIMED_OUT, "the key was deleted while the write was being resent")
    return _store(row, intent, context)


def _has_read_value(row: Row, action: Action, context: dvv.Context, bucket: Properties) -> bool:
    """Whether the row has a live value, and only what the client has read. A touch needs it all."""
    if action is Action.TOUCH and dvv.lacks_versions(row.clock, context):
        return False
    return bool(row.visible(bucket)) and dvv.is_covered(row.clock, context)


def _meets_condition(row: Row, intent: Intent, context: dvv.Context, bucket: Properties) -> bool:
    clock, allows_siblings = row.clock, bucket.conflicts != NEWEST
    if (
        intent.action is Action.REWRITE
        and allows_siblings
        and may_add_sibling(intent, clock, context)
    ):
        return True
    if intent.read_ms and revives_expired_value(intent, clock, context, row.visible(bucket)):
        return False
    if intent.action.is_conditional and has_unseen_touch(clock, context):
        return False
    return dvv.is_covered(clock, context)


def _store(row: Row, intent: Intent, context: dvv.Context) -> Store:
    """Supersede the context, except for siblings that the client has not read."""
    if not intent.is_unread or intent.action is Action.REPLACE:
        return Store(context, context if intent.is_unread else None)
    replaced = dvv.overwrite_context(dvv.release(row.clock, row.wall_ms), context)
    return Store(replaced, None if replaced is context else context)


def value_to_store(
    value: dvv.Value, row: Row, intent: Intent, store: Store, bucket: Properties, start_ms: int
) -> dvv.Value:
    """Complete a value, whose TTL begins at `start_ms`, from the versions that it replaces."""
    clock, flags, seen = row.clock, intent.expiry_flags, store.unread or store.context
    inherits = flags & (m.KEEP_TTL | m.UPDATE)
    if flags & (m.KEEP_TTL | m.KEEP_NO_TTL) and (touched := _touched_since(row, seen, bucket)):
        value = (*value[: dvv.EXPIRES_MS], 0, value[dvv.PAYLOAD])
        value = with_expiry(value, m.KEEP_TTL, [], {}, touched, bucket.ttl_ms, start_ms)
    elif value[dvv.EXPIRES_MS] or inherits:
        visible, is_fixed = row.visible(bucket) if inherits else [], intent.has_fixed_expiry
        value = with_expiry(value, flags, clock, seen, visible, bucket.ttl_ms, start_ms, is_fixed)
    if store.unread is not None:
        value = dvv.with_flags(value, dvv.UNREAD)
    if intent.is_delete:
        return *value[: dvv.PAYLOAD], tombstone_payload(clock, store.context)
    if intent.read_ms > 0 and intent.action is not Action.UPDATE:
        return as_rewrite(value, clock, intent.read_ms)
    return value


def _touched_since(row: Row, context: dvv.Context, bucket: Properties) -> list[dvv.Value]:
    """Return the values that a client has read, if the expiry of any has changed since."""
    if not has_unseen_touch(row.clock, context) or dvv.lacks_versions(row.clock, context):
        return []
    read = [x for x in dvv.covered_values(row.clock, context) if not is_extension(x)]
    touched, visible = [x for x in read if is_touched_since(x, context)], row.visible(bucket)
    return touched and [x for x in read if x in touched or x in visible]
