"""Changes the expiry of values in place, so that whatever replaces a value removes its touches.

A touch has no contents. Under a dot of its own, it would survive a concurrent delete as a copy of
the deleted value. It therefore gives the value a new form, and a merge prefers the later touch:

    site A   deletes v   [(A, 1, []), (B, 1, [tombstone])]
    site B   touches v   [(T, 700, []), (A, 1, [v, touched])]
    merged               [(T, 700, []), (A, 1, []), (B, 1, [tombstone])]

T is the row's *touch actor*, which no store owns. Its counter is the revision of the latest touch.
Contexts thus show touches, and sessions, watches and conditional puts treat them like other writes.

An update of a CRDT replaces its state too. On a key that another site keeps updating, that would
undo most touches. The touch actor of a CRDT therefore holds an *extension*: a hidden value with the
new expiry, which renews the successors of the touched states (see `crdt_siblings`).

Invariant
  D9  A touch never makes a value visible that a put or delete has superseded.
"""

from __future__ import annotations

from dynamo.core.values import dvv

ACTOR_PREFIX = b"\x00touch"
_ORIGIN = dvv.DEFAULT_TTL | dvv.KNOWN_TTL
_EXTENSION = dvv.TOMBSTONE | dvv.RELEASED | dvv.CRDT
_EXTENSION_TAG = b"\x00"


def touch(clock: dvv.Clock, visible: list[dvv.Value], change: dvv.Value) -> dvv.Clock:
    """Return `clock` with the expiry of `change` on each of the values `visible`."""
    actors = [actor for actor, _, _ in clock if actor.startswith(ACTOR_PREFIX)]
    first_actor = next(actor for actor, _, values in clock if values)
    actor = actors[0] if actors else ACTOR_PREFIX + first_actor[len(ACTOR_PREFIX) :]
    earlier = [dvv.counter(clock, x) for x in actors] + [dvv.revision(x) for x in visible]
    revision = max(change[dvv.STAMP_MS] << dvv.SEQUENCE_BITS, 1 + max(earlier))
    origin, expires_ms = change[dvv.FLAGS] & _ORIGIN, change[dvv.EXPIRES_MS]
    contents = {(x[dvv.PUT_ID], x[dvv.PAYLOAD]) for x in visible}

    def touched(value: dvv.Value) -> dvv.Value:
        if (value[dvv.PUT_ID], value[dvv.PAYLOAD]) not in contents:
            return value
        return _touched(value, revision, origin, expires_ms)

    extensions = []
    if states := [x for x in visible if x[dvv.FLAGS] & dvv.CRDT]:
        put_id = actor[-8:] + revision.to_bytes(8)
        payload = _EXTENSION_TAG + expires_ms.to_bytes(8, signed=True)
        extension = put_id, _EXTENSION, dvv.written_ms(states[0]), 0, payload
        extensions.append(_touched(extension, revision, 0, 0))
    changed = [(owner, n, [*map(touched, values)]) for owner, n, values in clock]
    return with_equal_copies(dvv.merge(changed, [(actor, revision, extensions)]))


def _touched(value: dvv.Value, revision: int, origin: int, expires_ms: int) -> dvv.Value:
    put_id, flags, _, _, payload = value
    flags = flags & ~_ORIGIN & ((1 << dvv.SEQUENCE_SHIFT) - 1) | origin | dvv.TOUCHED
    flags |= (revision & dvv.SEQUENCE_MAX) << dvv.SEQUENCE_SHIFT
    flags |= max(1, dvv.written_ms(value)) << dvv.WRITTEN_SHIFT
    return put_id, flags, revision >> dvv.SEQUENCE_BITS, expires_ms, payload


def with_equal_copies(clock: dvv.Clock) -> dvv.Clock:
    """Apply the latest touch of a put to its other dots, which a resent put may have (D5)."""
    touched = [x for x in dvv.values_of(clock) if x[dvv.FLAGS] & dvv.TOUCHED]
    latest = {x[dvv.PUT_ID]: x for x in sorted(touched, key=dvv.form_order)}

    def following(value: dvv.Value) -> dvv.Value:
        other = latest.get(value[dvv.PUT_ID])
        if other is None or value[dvv.FLAGS] & dvv.TOMBSTONE:
            return value
        if dvv.revision(value) >= dvv.revision(other):
            return value
        if value[dvv.FLAGS] & dvv.CRDT and dvv.end_ms(value) < dvv.end_ms(other):
            return value  # only a renewal extends a state, whose contents may differ
        origin, expires_ms = other[dvv.FLAGS] & _ORIGIN, other[dvv.EXPIRES_MS]
        return _touched(value, dvv.revision(other), origin, expires_ms)

    return [(actor, n, [*map(following, values)]) for actor, n, values in clock]


def has_unseen_touch(clock: dvv.Clock, context: dvv.Context) -> bool:
    """Whether the row has a touch that `context` does not cover."""
    for actor, n, _ in clock:
        if context.get(actor, 0) < n and actor.startswith(ACTOR_PREFIX):
            return True
    return False


def is_touched_since(value: dvv.Value, context: dvv.Context) -> bool:
    """Whether a value has a later touch than any that `context` covers."""
    seen = [n for actor, n in context.items() if actor.startswith(ACTOR_PREFIX)]
    return dvv.revision(value) > max(seen, default=0)


def is_extension(value: dvv.Value) -> bool:
    """Whether a value only carries the expiry that a touch gave to a CRDT."""
    return value[dvv.FLAGS] & _EXTENSION == _EXTENSION and value[dvv.PAYLOAD][:1] == _EXTENSION_TAG


def extended_expiry_ms(extension: dvv.Value) -> int:
    """The expiry in an extension, or 0 for none."""
    return int.from_bytes(extension[dvv.PAYLOAD][1:], signed=True)
