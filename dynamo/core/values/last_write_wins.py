"""Last-write-wins buckets, enabled by setting `conflicts` to "newest".

    read   returns the sibling with the highest timestamp, or nothing if it is deleted or expired
    put    never conflicts, and replaces everything that its coordinator holds

Storage and replication are unchanged. Writes from both sides of a network partition remain as
siblings until the next write, and reappear if the bucket returns to sibling mode. Deletes compete
like other writes; otherwise an older concurrent value would reappear. Once the last write is
deleted or has expired, the row is purged with its older siblings.

A timestamp is max(wall clock, highest timestamp in the row + 1). A later write on the same node
always wins, and a fast clock wins only against nodes that have not received its write. On a busy
key, those increments would outrun the clock, so `TimestampIncrements` limits their rate. The other
puts take the highest timestamp itself, and win by replacing the values that have it.

A retry replaces only what its client has seen, because it may arrive after that client's later
writes. It can hide them temporarily, but is dropped as a duplicate when replicas sync (D5).

A delete from `delete_all` removes only the version that its scan read. Its tombstone takes that
version's timestamp, so that any later write wins, even one that the coordinator has not received.

A touched value competes with the time at which it was written (see `touches` and `rewrites`).
So does a delete from `delete_all` that has read it, if the coordinator still holds that version.

If the last write is a CRDT value, all CRDT siblings are returned.

Sources: Kulkarni et al., Logical Physical Clocks, 2014.
"""

from __future__ import annotations

from collections.abc import Iterable
from operator import itemgetter

from dynamo.core.base.turn import Turn
from dynamo.core.values import dvv
from dynamo.core.values.crdt import merge_contexts

# A node increments a key's timestamp once in this time. A timestamp that is ahead therefore falls
# back to the clock, even if several nodes coordinate the key's puts.
INCREMENT_PERIOD_MS = 5

_stamp_of = itemgetter(dvv.STAMP_MS)


def visible_values(
    clock: dvv.Clock, wall_ms: int, superseded: Iterable[bytes] = ()
) -> list[dvv.Value]:
    """Return the values visible to a reader. The arguments are as for `dvv.live`."""
    visible = dvv.live(clock, wall_ms, superseded)
    candidates = dvv.not_superseded(dvv.values_of(clock), superseded)
    if not visible or len(candidates) < 2:
        return visible
    last = min(candidates, key=dvv.by_age)
    if last[dvv.FLAGS] & dvv.CRDT:
        return [value for value in visible if value[dvv.FLAGS] & dvv.CRDT]
    return [value for value in visible if value[dvv.PUT_ID] == last[dvv.PUT_ID]]


def without_losers(clock: dvv.Clock) -> dvv.Clock:
    """Return a row without the values that readers never see. Its dots have no meaning."""
    last = min(dvv.values_of(clock), key=dvv.by_age)
    is_crdt = last[dvv.FLAGS] & dvv.CRDT
    return [
        (actor, n, [x for x in values if x is last or x[dvv.FLAGS] & is_crdt])
        for actor, n, values in clock
    ]


class TimestampIncrements:
    """The keys whose timestamps one node has incremented in the current period."""

    __slots__ = ("_end_ms", "_latest", "_turn")

    def __init__(self, turn: Turn) -> None:
        self._turn = turn
        self._end_ms = 0
        self._latest: dict[bytes, tuple[int, int]] = {}  # the time, and the resulting timestamp

    def stamp_after(self, key: bytes, highest_ms: int, first: bool) -> int:
        """Return the timestamp of a put whose row has one that is not behind the clock.

        A retry does not replace the row's values, so it shares a timestamp only with puts that are
        stored in the same millisecond.
        """
        now_ms = self._turn.now_ms
        if now_ms >= self._end_ms:
            self._end_ms, self._latest = now_ms + INCREMENT_PERIOD_MS, {}
        elif key in self._latest and (first or self._latest[key] == (now_ms, highest_ms)):
            return highest_ms
        self._latest[key] = now_ms, highest_ms + 1
        return highest_ms + 1


class LastWritePut:
    """A put that wins against every value in its row."""

    __slots__ = ("_context", "_first", "_highest_ms", "_increments", "_key")

    def __init__(
        self,
        context: dvv.Context,
        first: bool,
        increments: TimestampIncrements | None = None,
        key: bytes = b"",
    ) -> None:
        """`context` is the client's context. `first` is false for a retry."""
        self._context = context
        self._first = first
        self._increments = increments
        self._key = key
        self._highest_ms = 0

    def prepare(self, clock: dvv.Clock) -> dvv.Context:
        """Read the stored clock and return the context that the new value supersedes."""
        self._highest_ms = max(map(_stamp_of, dvv.values_of(clock)), default=-1)
        return (
            merge_contexts(self._context, dvv.context_of(clock)) if self._first else self._context
        )

    def build(self, value: dvv.Value, actor: bytes, n: int) -> dvv.Value:
        """Return the value with a timestamp that no other in the row exceeds."""
        put_id, flags, stamp_ms, expires_ms, payload = value
        if stamp_ms > self._highest_ms:
            return value
        if self._increments is None:
            stamp_ms = self._highest_ms + 1
        else:
            stamp_ms = self._increments.stamp_after(self._key, self._highest_ms, self._first)
        return put_id, flags, stamp_ms, expires_ms, payload


class ReplacedPut(LastWritePut):
    """A put that gets a new dot after another write has replaced it, and so must not win.

    If it replaced its successor, only superseded puts would be left, and D5 could drop them all.
    """

    __slots__ = ()

    def __init__(self, context: dvv.Context) -> None:
        super().__init__(context, first=False)

    def build(self, value: dvv.Value, actor: bytes, n: int) -> dvv.Value:
        """Return the value with its original timestamp."""
        return value


class BackdatedDelete(LastWritePut):
    """A delete that supersedes only its context, and has a timestamp of at most `read_ms`."""

    __slots__ = ("_read_ms",)

    def __init__(self, context: dvv.Context, read_ms: int) -> None:
        super().__init__(context, first=False)
        self._read_ms = read_ms

    def prepare(self, clock: dvv.Clock) -> dvv.Context:
        """Also go back to the time of the payload, if the client has read an expiry change.

        A put that has replaced the version may have the same timestamp, and must still win.
        """
        read = [value for value in dvv.values_of(clock) if value[dvv.STAMP_MS] == self._read_ms]
        covered = dvv.covered_values(clock, self._context)
        self._read_ms = max(map(dvv.written_ms, read), default=self._read_ms)
        if not covered and any(not value[dvv.FLAGS] >> dvv.WRITTEN_SHIFT for value in read):
            self._read_ms -= 1
        return super().prepare(clock)

    def build(self, value: dvv.Value, actor: bytes, n: int) -> dvv.Value:
        """Return the tombstone. Its expiry field keeps the time of the delete, for reports."""
        put_id, flags, stamp_ms, _, payload = super().build(value, actor, n)
        return put_id, flags, min(stamp_ms, self._read_ms), value[dvv.STAMP_MS], payload
