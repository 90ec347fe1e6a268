"""Buckets in which the last write holds: `conflicts` is "newest". By request, never the default.

    read   shows the value with the greatest stamp of all that stand beside each other, and nothing
           where that is a delete, or has expired
    put    never meets a conflict, and replaces all that its coordinator holds

What replicas hold, exchange and compare is what it always is. What was written on two sides of a
split stands beside each other until the next write, and only one value of it is shown; a bucket
that goes back to siblings shows the others again. Deletes count like other writes: else what was
written before one, on the other side, would come back with it.

A stamp is max(wall clock, greatest stamp in the row + 1). So a write that follows another one at
the same node wins, whatever the clocks say; and a node whose clock is ahead wins against those that
have not heard of its write yet, and against nobody afterwards.

A further attempt of a put replaces only what its client has seen: it may come late, and would cover
what its client has written since. It may still be shown in its place; but as a second dot of a put
that was superseded it goes, once replicas meet, and what it stood beside is there again (D5).

Values that merge by themselves have no last one. Where the last write is one, all of them count.

Sources: Kulkarni et al., Logical Physical Clocks, 2014.
"""

from __future__ import annotations

from collections.abc import Iterable

from dynamo.core.values import dvv
from dynamo.core.values.convergent import both


def shown(clock: dvv.Clock, wall_ms: int, dead: Iterable[bytes] = ()) -> list[dvv.Value]:
    """What a reader may see of a clock; arguments as for `dvv.live`."""
    found = dvv.live(clock, wall_ms, dead)
    standing = dvv.standing(dvv.values_of(clock), dead)
    if not found or len(standing) < 2:
        return found
    last = min(standing, key=dvv.by_age)
    if last[dvv.FLAGS] & dvv.MERGES:
        return [value for value in found if value[dvv.FLAGS] & dvv.MERGES]
    return [value for value in found if value[dvv.PUT_ID] == last[dvv.PUT_ID]]


class Latest:
    """A put that becomes the last write of the row that it is minted over."""

    __slots__ = ("_after_ms", "_context", "_first")

    def __init__(self, context: dvv.Context, first: bool) -> None:
        """`context`: what its client has seen; `first`: there was no attempt before."""
        self._context = context
        self._first = first
        self._after_ms = 0

    def over(self, clock: dvv.Clock) -> dvv.Context:
        """Take in what a row holds; return what the value covers."""
        self._after_ms = max((value[dvv.STAMP_MS] + 1 for value in dvv.values_of(clock)), default=0)
        return both(self._context, dvv.context_of(clock)) if self._first else self._context

    def made(self, value: dvv.Value, actor: bytes, n: int) -> dvv.Value:
        """The value with its stamp."""
        put_id, flags, stamp_ms, expires_ms, payload = value
        return put_id, flags, max(stamp_ms, self._after_ms), expires_ms, payload
