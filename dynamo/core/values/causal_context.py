"""The causal context of a CRDT state: the changes that it knows, whether or not they are in effect.

A change that a state knows but does not store was removed (T2). The context is a version vector
with these additions, all of which are stored in the state's list of `removed` dots:

    entry                       meaning
    (actor, n, i)               a dot that a client removed at a node that had not received it
    (actor, high, GAP + low)    a *gap*: the actor's writes after `low`, up to `high`, are unknown
    (RESENT, time, tag)         the update with this tag was sent twice, and was applied here
    (SINCE, time, 0)            the contents have not expired since this time (see `crdt_siblings`)

Gaps. An update of an expired value starts from an empty state, but its dot continues the actor's
counter. Another replica may have renewed the earlier contents, so they must not count as removed:

    A  {tea: (a,1)}, expired     adds eggs   {eggs: (a,2)}                    knows a:2, except 1
    B  {tea: (a,1), jam: (b,1)}                                               knows a:1 b:1
    merged                                   {tea: ..., jam: ..., eggs: ...}  knows a:2 b:1

Tags. An addition that a client resends may be applied by two nodes, under two dots. Both have the
same `i`, because it contains a hash of the put id. The node that handles the retry records that
tag. If such a state does not store the addition, it was removed, and so is the other dot:

    A  {eve: (a,1,t)}
    B  {eve: (b,1,t)}, resent t     removes eve     {}, resent t
    merged                                          {}, resent t

States that were stored before 0.8.0 have none of these entries.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from dynamo.core.values.dvv import ACTOR_BYTES, Context

Dot = tuple[bytes, int, int]
Gap = tuple[int, int]  # the counters n with low < n <= high

# Reserved actors, which no store uses.
SINCE: Final = bytes(ACTOR_BYTES)
RESENT: Final = bytes(ACTOR_BYTES - 1) + b"\x01"
GAP: Final = 1 << 63

# The `i` of a tagged dot is `tag << INDEX_BITS | index`. A tag is never 0.
INDEX_BITS: Final = 20
TAG_BITS: Final = 43
# An update drops the oldest tags, and closes the oldest gaps of an actor, beyond these limits.
RESENT_MAX = 256
RESENT_DAYS = 30
GAPS_MAX = 16
_DAY_MS: Final = 86_400_000


def tag_of_put(put_id: bytes) -> int:
    """The tag of the update with this put id."""
    return int.from_bytes(blake2b(put_id, digest_size=8).digest()) >> (64 - TAG_BITS) or 1


def untagged(dot: Dot) -> Dot:
    """The dot that a change would have in an update without a tag."""
    actor, n, i = dot
    return actor, n, i & ((1 << INDEX_BITS) - 1)


def merge_contexts(a: Context, b: Context) -> Context:
    """The union of two version vectors."""
    return {actor: max(a.get(actor, 0), b.get(actor, 0)) for actor in {**a, **b}}


class CausalContext:
    """The decoded form of a state's `known` and `removed`."""

    __slots__ = ("dots", "gaps", "known", "resent", "since_ms")

    def __init__(self, known: Context, removed: Iterable[Dot] = ()) -> None:
        self.known = known
        self.dots: set[Dot] = set()
        self.gaps: dict[bytes, list[Gap]] = {}
        self.resent: dict[int, int] = {}  # tag -> when its retry was applied
        self.since_ms = 0  # 0 in a state that has never had an expiry
        for dot in removed:
            actor, n, i = dot
            if actor == RESENT:
                self.resent[i] = max(n, self.resent.get(i, 0))
            elif actor == SINCE:
                self.since_ms = min(n, self.since_ms or n)
            elif i >= GAP:
                self.gaps.setdefault(actor, []).append((i - GAP, n))
            else:
                self.dots.add(dot)

    def entries(self) -> frozenset[Dot]:
        """The stored form of everything but the version vector."""
        entries = [dot for dot in self.dots if not self.knows_write(dot[0], dot[1])]
        for actor, gaps in self.gaps.items():
            entries += [(actor, high, GAP + low) for low, high in gaps]
        for tag, at_ms in self.resent.items():
            entries.append((RESENT, at_ms, tag))
        if self.since_ms:
            entries.append((SINCE, self.since_ms, 0))
        return frozenset(entries)

    # --- queries ----------------------------------------------------------------------------------

    def knows_write(self, actor: bytes, n: int) -> bool:
        """Whether the state has seen all changes of the write with this row dot."""
        if n > self.known.get(actor, 0):
            return False
        return not self.gaps or not any(low < n <= high for low, high in self.gaps.get(actor, ()))

    def has_removed(self, dot: Dot, leaf: Iterable[Dot]) -> bool:
        """Whether the state has removed a change that is not in `leaf`, its own leaf for it."""
        actor, n, i = dot
        if self.knows_write(actor, n) or dot in self.dots:
            return True
        return i >> INDEX_BITS in self.resent and all(other[2] != i for other in leaf)

    def last_gap_end(self, actor: bytes) -> int:
        """The highest counter of an actor that is in a gap, or 0."""
        return max([high for _, high in self.gaps.get(actor, ())], default=0)

    def _unknown(self, actor: bytes, end: int) -> list[Gap]:
        """The ranges of an actor's counters up to `end` that the state has not seen."""
        return [*self.gaps.get(actor, ()), (self.known.get(actor, 0), end)]

    # --- changes ----------------------------------------------------------------------------------

    def join(self, other: CausalContext) -> None:
        """Add everything that another context knows."""
        known = merge_contexts(self.known, other.known)
        gaps: dict[bytes, list[Gap]] = {}
        for actor in {**self.gaps, **other.gaps}:
            common = [
                (max(low, other_low), min(high, other_high))
                for low, high in self._unknown(actor, known.get(actor, 0))
                for other_low, other_high in other._unknown(actor, known.get(actor, 0))
            ]
            gaps[actor] = [(low, high) for low, high in common if low < high]
        self.known, self.gaps = known, gaps
        self.dots |= other.dots
        for tag, at_ms in other.resent.items():
            self.resent[tag] = max(at_ms, self.resent.get(tag, 0))
        self.since_ms = min(self.since_ms or other.since_ms, other.since_ms or self.since_ms)

    def add_write(self, actor: bytes, n: int) -> None:
        """Add a write. If the state can expire, the unseen writes before it become a gap."""
        last = self.known.get(actor, 0)
        if self.since_ms and last < n - 1:
            self.gaps[actor] = sorted([*self.gaps.get(actor, ()), (last, n - 1)])[-GAPS_MAX:]
        self.known = {**self.known, actor: n}

    def forget_old_tags(self, wall_ms: int) -> None:
        """Keep only the tags of the latest resent updates."""
        oldest_ms = wall_ms - RESENT_DAYS * _DAY_MS
        recent = sorted([(at_ms, tag) for tag, at_ms in self.resent.items() if at_ms > oldest_ms])
        self.resent = {tag: at_ms for at_ms, tag in recent[-RESENT_MAX:]}
