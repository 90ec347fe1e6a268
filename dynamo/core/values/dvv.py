"""Dotted version vector sets: which values of a key are current, and what each write had seen.

A *clock* (the object of one key) is a list of entries sorted by actor:

    (actor, n, [value, ...newest first])      events (actor, 1..n) are known;
                                              k values stand for dots n, n-1, ... n-k+1;
                                              every older dot is superseded.

    put v1 at A            [(A, 1, [v1])]
    B reads it, puts v2    [(A, 1, []), (B, 1, [v2])]        v1 superseded: its dot is known, its
    A, meanwhile, blind v3 [(A, 2, [v3, v1])]                                    value is gone
    merged                 [(A, 2, [v3]), (B, 1, [v2])]      v3 and v2 are siblings

A value is `(put_id, flags, stamp_ms, expires_ms, payload)`: the client's id for the put, bit flags
such as TOMBSTONE, the coordinator's wall clock, the expiry time (0 for none) and the client's
bytes. A backdated tombstone has the time of the delete in `expires_ms` (see `last_write_wins`).
A value can take a later *form* under the same dot, which a merge prefers:

    released   it has expired, and is now a tombstone with the same id and times (see `release`)
    renewed    a CRDT state has the later expiry of a sibling (see `crdt_siblings`)
    touched    a client has changed its expiry (see `touches`)

A touched value, and a put that only merges siblings, has in the high bits of its flags the time at
which its payload was written (see `rewrites`).

An actor is 12 bytes: 6 identify a partition in one store incarnation, and 6 are random per key (see
`identity`).

Invariants
  D1  A dot (actor, n) permanently identifies one write.
  D2  Merge is commutative, associative and idempotent. Equal clocks have equal bytes.
  D3  An actor writes to a key only while its store holds all of that actor's earlier writes to it.
  D4  A context covers only what a client has seen. For plain overwrites, see `put_decision`.
  D5  Once any dot of a put is superseded, all of its dots are. CRDT values are exempt:
      they contain earlier updates, have one dot and are dropped only with that dot. Otherwise a
      replica could drop the state before its successor arrives, and the next update would treat its
      contents as removed.

Sources: Preguiça et al. 2012; Almeida et al., DAIS 2014 (sync, discard, update).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import reduce
from itertools import pairwise
from operator import itemgetter, or_
from typing import Annotated, Any, Final, Protocol

import msgspec

from dynamo.core.base.messages import Malformed
from dynamo.core.base.turn import NEVER_MS

Value = tuple[bytes, int, int, int, bytes]
Entry = tuple[bytes, int, list[Value]]
Clock = list[Entry]
Context = dict[bytes, int]

# The fields of a Value. Values and entries are plain tuples because callers pass them as such and
# every put builds several. mypy infers the type of each field from these constants.
PUT_ID: Final = 0
FLAGS: Final = 1
STAMP_MS: Final = 2
EXPIRES_MS: Final = 3
PAYLOAD: Final = 4
# The fields of an Entry.
ACTOR: Final = 0
COUNTER: Final = 1
VALUES: Final = 2


class ValueBuilder(Protocol):
    """A value that depends on the row that it is written over, and on its own dot."""

    def prepare(self, clock: Clock) -> Context:
        """Read the stored clock and return the context that the new value supersedes."""

    def build(self, value: Value, actor: bytes, n: int) -> Value:
        """Build the final value for dot (actor, n) from the client's value."""


TOMBSTONE = 1
CRDT = 2  # the payload is a CRDT state (see `crdt`)
UNREAD = 4  # written as a sibling by a client that had not read the existing siblings
PLAIN = 8  # not based on a read of the key
DEFAULT_TTL = 16  # the expiry is from the bucket's default TTL
KNOWN_TTL = 32  # DEFAULT_TTL, set or not, was not inferred from the expiry
RELEASED = 64  # a tombstone that was an expired value
TOUCHED = 128  # its expiry was changed in place, at the time of its timestamp
SEQUENCE_SHIFT = 8  # the flags from this bit on order the touches of one millisecond
WRITTEN_SHIFT = 16  # the flags from this bit on hold `written_ms`, or 0
SEQUENCE_BITS = WRITTEN_SHIFT - SEQUENCE_SHIFT
SEQUENCE_MAX = (1 << SEQUENCE_BITS) - 1
ACTOR_BYTES = 12
COUNTER_MAX = 1 << 62

_flags_of = itemgetter(FLAGS)
encode = msgspec.msgpack.Encoder().encode
_Actor: Any = Annotated[bytes, msgspec.Meta(min_length=ACTOR_BYTES, max_length=ACTOR_BYTES)]
_Counter: Any = Annotated[int, msgspec.Meta(ge=1, le=COUNTER_MAX)]
_decode = msgspec.msgpack.Decoder(list[tuple[_Actor, _Counter, list[Value]]]).decode


def decode(obj: bytes) -> Clock:
    """Decode a clock, or b"" as an empty one. Raises `Malformed` if it is not canonical.

    Two encodings of one clock would make replicas repair each other forever (riak_core#828).
    """
    if not obj:
        return []
    try:
        clock = _decode(obj)
    except (msgspec.DecodeError, RecursionError) as error:
        raise Malformed(f"not a clock: {error}") from None
    last = b""
    for actor, n, values in clock:
        if actor <= last:
            raise Malformed("clock entries out of order")
        if len(values) > n:
            raise Malformed("clock counter out of range")
        last = actor
    return clock


def merge(mine: Clock, theirs: Clock) -> Clock:
    """Merge two clocks, dropping values that either has superseded.

    If a dot was reused for two values, in violation of D1, the first argument's value is kept.
    """
    if not mine:
        return theirs
    if not theirs:
        return mine
    merged: Clock = []
    i = j = 0
    my_count, their_count = len(mine), len(theirs)
    while i < my_count and j < their_count:
        a, b = mine[i], theirs[j]
        if a == b:
            merged.append(a)
            i += 1
            j += 1
        elif a[ACTOR] == b[ACTOR]:
            merged.append(_sync(a, b) if a[COUNTER] >= b[COUNTER] else _sync(b, a))
            i += 1
            j += 1
        elif a[ACTOR] < b[ACTOR]:
            merged.append(a)
            i += 1
        else:
            merged.append(b)
            j += 1
    merged += mine[i:]
    merged += theirs[j:]
    return merged


def _sync(newer: Entry, older: Entry) -> Entry:
    # Of the dots up to `older`'s counter, those whose values it no longer holds are superseded.
    actor, n, values = newer
    ahead = n - older[COUNTER]
    keep = ahead + len(older[VALUES])
    for at in range(ahead, min(keep, len(values))):  # the dots whose values both hold
        other = older[VALUES][at - ahead]
        if other[FLAGS] & (RELEASED | CRDT | TOUCHED) and _is_later_form(other, values[at]):
            values = [*values[:at], other, *values[at + 1 :]]
    return actor, n, values if keep >= len(values) else values[:keep]


def _is_later_form(value: Value, other: Value) -> bool:
    """Whether a value is a later form of another with the same dot."""
    return value[PUT_ID] == other[PUT_ID] and form_order(value) > form_order(other)


def form_order(value: Value) -> tuple[int, int, int, int, bytes]:
    """A sort key for the forms of one put. A released form that has a payload is the last."""
    _, flags, _, _, payload = value
    return revision(value), end_ms(value), flags & RELEASED, flags, payload


def revision(value: Value) -> int:
    """The position of a value's last touch among the touches of its key, or 0 for none."""
    _, flags, stamp_ms, _, _ = value
    if not flags & TOUCHED:
        return 0
    return stamp_ms << SEQUENCE_BITS | flags >> SEQUENCE_SHIFT & SEQUENCE_MAX


def has_new_form(clock: Clock) -> bool:
    """Whether a value has a form that 0.10.0 does not prefer, so its replicas could not agree."""
    values = values_of(clock)
    flags = all_flags(values)
    if not flags & RELEASED:
        return flags & TOUCHED != 0
    return any(x[FLAGS] & TOUCHED or (x[FLAGS] & RELEASED and x[PAYLOAD]) for x in values)


def all_flags(values: list[Value]) -> int:
    """The flags that any of these values has."""
    return reduce(or_, map(_flags_of, values), 0)


def end_ms(value: Value) -> int:
    """A value's expiry, or NEVER_MS if it has none."""
    return value[EXPIRES_MS] or NEVER_MS


def release(
    clock: Clock, wall_ms: int, remainder: Callable[[Value], bytes] = lambda value: b""
) -> Clock:
    """Return `clock` with a tombstone in place of each value that has expired by `wall_ms`.

    `remainder` returns the tombstone's payload.
    """

    def released(value: Value) -> Value:
        put_id, flags, stamp_ms, expires_ms, _ = value
        return put_id, flags | TOMBSTONE | RELEASED, stamp_ms, expires_ms, remainder(value)

    return [
        (actor, n, [released(x) if _has_expired(x, wall_ms) else x for x in values])
        for actor, n, values in clock
    ]


def first_expiry(clock: Clock) -> int:
    """The earliest wall-clock time at which a value that is not a tombstone expires, or 0."""
    times = [x[EXPIRES_MS] for x in values_of(clock) if not x[FLAGS] & TOMBSTONE]
    return min([at_ms for at_ms in times if at_ms > 0], default=0)


def _has_expired(value: Value, wall_ms: int) -> bool:
    return 0 < value[EXPIRES_MS] <= wall_ms and not value[FLAGS] & TOMBSTONE


def discard(clock: Clock, context: Context) -> Clock:
    """Merge `context` into `clock`, dropping the values that it covers."""
    if not context:
        return clock
    return merge(clock, [(actor, n, []) for actor, n in sorted(context.items())])


def put(clock: Clock, context: Context, actor: bytes, value: Value) -> tuple[Clock, int]:
    """Write `value` under a new dot of `actor`, and return the new clock and the dot's counter.

    The value supersedes exactly what `context` covers. Always replicate the whole clock, not just
    the value: dots are implied by list positions, so a gap would lose writes.
    """
    if not clock and not context:
        return [(actor, 1, [value])], 1
    clock = discard(clock, context)
    for at, (known, n, values) in enumerate(clock):
        if known == actor:
            return [*clock[:at], (actor, n + 1, [value, *values]), *clock[at + 1 :]], n + 1
        if known > actor:
            return [*clock[:at], (actor, 1, [value]), *clock[at:]], 1
    return [*clock, (actor, 1, [value])], 1


def drop_superseded(clock: Clock, superseded: Iterable[bytes]) -> Clock:
    """`clock` without trailing values whose put id is in `superseded` (D5).

    A put gets two dots if A stores it and crashes, and B handles the retry. When B's value is
    superseded, no context covers A's. Only trailing values can be dropped, because the format
    cannot represent gaps.
    """
    changed = False
    result: Clock = []
    for entry in clock:
        actor, n, values = entry
        end = len(values)
        while end and values[end - 1][PUT_ID] in superseded and not values[end - 1][FLAGS] & CRDT:
            end -= 1
        if end != len(values):
            changed = True
            entry = (actor, n, values[:end])
        result.append(entry)
    return result if changed else clock


def with_flags(value: Value, added: int) -> Value:
    """Return `value` with additional flags set."""
    put_id, flags, stamp_ms, expires_ms, payload = value
    return put_id, flags | added, stamp_ms, expires_ms, payload


def has_unseen_delete(clock: Clock, context: Context) -> bool:
    """Return whether the clock holds the tombstone of a delete that `context` does not cover."""
    unseen = values_of(discard(clock, context))
    return any(value[FLAGS] & (TOMBSTONE | RELEASED) == TOMBSTONE for value in unseen)


def covered_values(clock: Clock, context: Context) -> list[Value]:
    """Return the values that `context` covers, including expired ones but not deletes."""
    return [
        value
        for actor, n, values in clock
        for value in values[max(0, n - context.get(actor, 0)) :]
        if value[FLAGS] & (TOMBSTONE | RELEASED) != TOMBSTONE
    ]


def lacks_versions(clock: Clock, context: Context) -> bool:
    """Return whether `context` covers a write that the clock does not know."""
    return any(counter(clock, actor) < n for actor, n in context.items())


def context_of(clock: Clock) -> Context:
    """Return the clock's version vector."""
    return {actor: n for actor, n, _ in clock}


def is_covered(clock: Clock, context: Context) -> bool:
    """Return whether a put with this context replaces every value of the clock."""
    for actor, n, values in clock:  # noqa: SIM110 - a generator takes three times as long
        if values and context.get(actor, 0) < n:
            return False
    return True


def overwrite_context(clock: Clock, context: Context) -> Context:
    """The context to apply for a client that received `context` without reading its values.

    Siblings are kept, except those marked UNREAD. If at most one ordinary value exists, everything
    is replaced, unless `clock` is behind `context` and may be missing siblings. A context covers
    all of an actor's earlier dots, so an UNREAD value above an ordinary one also stays; writes use
    separate actors to avoid that.
    """
    counters = context_of(clock)
    if all(counters.get(actor, 0) >= n for actor, n in context.items()):
        plain = [value for value in values_of(clock) if not value[FLAGS] & (UNREAD | TOMBSTONE)]
        if len(plain) < 2:
            return context
    replaced: Context = {}
    for actor, n, values in clock:
        low = n - len(values)
        for at, value in enumerate(reversed(values), low + 1):
            if not value[FLAGS] & UNREAD or context.get(actor, 0) < at:
                break
            replaced[actor] = at
    return replaced


def dot_of(clock: Clock, put_id: bytes) -> Context:
    """A context covering only this put, or {} if it is absent or its actor has older values."""
    for actor, n, values in clock:
        if values and values[-1][PUT_ID] == put_id:
            return {actor: n - len(values) + 1}
    return {}


def dots_of(clock: Clock, values: list[Value]) -> list[dict[bytes, int]]:
    """The dots of each of these values, by actor. A put that was stored twice has two (D5)."""
    dots: dict[bytes | Value, dict[bytes, int]] = {}
    for actor, n, stored in clock:
        for age, value in enumerate(stored):
            dots.setdefault(_identity(value), {})[actor] = n - age
    return [dots.get(_identity(value), {}) for value in values]


def _identity(value: Value) -> bytes | Value:
    """What the copies of one put have in common. Two states of a CRDT are never copies."""
    return value if value[FLAGS] & CRDT else value[PUT_ID]


def counter(clock: Clock, actor: bytes) -> int:
    """Return the clock's counter for `actor`, or 0."""
    for known, n, _ in clock:
        if known == actor:
            return n
    return 0


def values_of(clock: Clock) -> list[Value]:
    """All values, in clock order, with both dots of a put that was applied twice."""
    all_values: list[Value] = []
    for _, _, values in clock:
        all_values += values
    return all_values


def ids_of(clock: Clock) -> list[bytes]:
    """The put ids of all values, in clock order."""
    return [value[PUT_ID] for _, _, values in clock for value in values]


def has_id(clock: Clock, put_id: bytes) -> bool:
    """Return whether the clock holds a value with this put id."""
    for _, _, values in clock:
        for value in values:
            if value[PUT_ID] == put_id:
                return True
    return False


def has_crdt(clock: Clock) -> bool:
    """Return whether any value is a CRDT state."""
    for _, _, values in clock:
        for value in values:
            if value[FLAGS] & CRDT:
                return True
    return False


def newly_superseded(before: Clock, after: Clock) -> list[bytes]:
    """The put ids of dots whose values are in `before` and superseded in `after`."""
    low = {actor: n - len(values) for actor, n, values in after}
    return [
        value[PUT_ID]
        for actor, n, values in before
        if values
        for i, value in enumerate(values)
        if n - i <= low.get(actor, 0)
    ]


def live(clock: Clock, wall_ms: int, superseded: Iterable[bytes] = ()) -> list[Value]:
    """The visible values, newest first, without tombstones, expired values or duplicates.

    Values whose put id is in `superseded` are hidden (D5), but only if another value can replace
    them.
    """
    return live_among(values_of(clock), wall_ms, superseded)


def live_among(values: list[Value], wall_ms: int, superseded: Iterable[bytes]) -> list[Value]:
    """Like `live`, for a caller that has already listed the clock's values."""
    if len(values) == 1:  # the common case
        _, flags, _, expires_ms, _ = values[0]
        return [] if flags & TOMBSTONE or (expires_ms and expires_ms <= wall_ms) else values
    by_put: dict[bytes | Value, Value] = {}
    for value in not_superseded(values, superseded):
        if value[FLAGS] & TOMBSTONE or (value[EXPIRES_MS] and value[EXPIRES_MS] <= wall_ms):
            continue
        by_put.setdefault(_identity(value), value)
    visible = list(by_put.values())
    if len(visible) > 1:
        visible.sort(key=by_age)
    return visible


def are_identical(values: list[Value]) -> bool:
    """Return whether these siblings are all plain puts of the same bytes, and so are not a
    conflict.

    Equal values without the flag may be two updates, such as two increments from 5 to 6.
    """
    if len(values) < 2:
        return False
    _, _, _, _, first = values[0]
    return all(flags & PLAIN and payload == first for _, flags, _, _, payload in values)


def not_superseded(values: list[Value], superseded: Iterable[bytes]) -> list[Value]:
    """The values not known to be superseded, or all of them if that would leave none."""
    if not superseded:
        return values
    return [v for v in values if v[PUT_ID] not in superseded or v[FLAGS] & CRDT] or values


def written_ms(value: Value) -> int:
    """When a value's payload was written. That is its timestamp, unless it is a rewrite."""
    return value[FLAGS] >> WRITTEN_SHIFT or value[STAMP_MS]


def by_age(value: Value) -> tuple[int, bool, int, bytes]:
    """A deterministic sort key that puts the most recently written payload first.

    A rewrite loses a tie with any other write, such as the backdated delete of its payload.
    Of two rewrites of one payload, the later one comes first.
    """
    put_id, flags, stamp_ms, _, _ = value
    if flags >> WRITTEN_SHIFT:
        return -written_ms(value), True, -stamp_ms, put_id
    return -stamp_ms, False, -stamp_ms, put_id


def expiry_times(clock: Clock, superseded: Iterable[bytes] = ()) -> tuple[int, int] | None:
    """The wall-clock times of a clock's last expiry and last write, in ms.

    Returns None if a value is neither deleted nor expiring. Values hidden by `superseded` are
    ignored, as in `live`.
    """
    ends_ms, stamps = 0, []
    for _, _, values in clock:
        for put_id, flags, stamp_ms, expires_ms, _ in values:
            if not flags & TOMBSTONE:
                if not expires_ms:
                    if put_id in superseded and not flags & CRDT:
                        continue
                    return None
                ends_ms = max(ends_ms, expires_ms)
            stamps.append(max(stamp_ms, expires_ms) if flags & TOMBSTONE else stamp_ms)
    return (ends_ms, max(stamps)) if stamps else None


def check(clock: Clock) -> None:
    """Assert the structural invariants of a clock."""
    assert all(a[ACTOR] < b[ACTOR] for a, b in pairwise(clock)), "D2: sorted"
    for _, n, values in clock:
        assert len(values) <= n, "D2: more values than events"
