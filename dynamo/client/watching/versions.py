"""What a watch remembers about one key, so that it never delivers an older state.

A read must cover the version vector of the last state, as in a session. Two cases need more:

Purged tombstones. A key that is written after a purge may start a new history, with new actors.
The vector of a deleted state therefore constrains only reads that share an actor with it, and the
vectors of separate histories are kept apart.

Expiry. It does not change the vector, and node clocks differ slightly. A value that one read showed
as expired is therefore removed from later reads.
"""

from __future__ import annotations

from functools import reduce
from math import inf
from typing import Any, NamedTuple
from zlib import crc32

from msgspec.structs import replace

from dynamo.client.calls.freshness import uncovered
from dynamo.core.base import messages as m
from dynamo.core.values.context import peek
from dynamo.core.values.crdt import merge_contexts
from dynamo.core.values.dvv import Context as Vector

DELETED_ACTORS_MAX = 64  # beyond this, a new history is accepted only once the purge is confirmed
EXPIRED_MAX = 100
SKEW_MS_MAX = 60_000  # a value that disappears longer before its expiry has another reason


class ValueId(NamedTuple):
    """Identifies a value without holding its payload."""

    stamp_ms: int
    expires_ms: int  # 0 for never
    checksum: int


def _identify(value: list[Any]) -> ValueId:
    stamp_ms, payload, *expiry = value
    return ValueId(stamp_ms, expiry[0] if expiry else 0, crc32(payload))


def covers(vector: Vector, other: Vector) -> bool:
    """Whether `vector` includes every write in `other`."""
    return not uncovered(other, vector)


class Version:
    """The last accepted state of a key."""

    __slots__ = ("_deleted", "_expired", "_latest_ms", "_vector", "purge_check_ms", "values")

    def __init__(self) -> None:
        self.values: tuple[ValueId, ...] = ()
        self.purge_check_ms = 0  # no purge check of an absent key before this time
        self._vector: Vector = {}
        self._deleted: list[Vector] = []  # disjoint; they cover the accepted states without a value
        self._expired: tuple[ValueId, ...] = ()
        self._latest_ms = 0  # the highest ring time of any read, since clocks can go back

    @property
    def blank(self) -> bool:
        """Whether there is nothing to remember."""
        return not self._vector and not self._deleted

    @property
    def expires_ms(self) -> int:
        """The ring time at which the first value expires, or 0 if none does."""
        return min((value.expires_ms for value in self.values if value.expires_ms), default=0)

    def lacks(self, vector: Vector) -> Vector:
        """Return the accepted versions that a read with this vector must include, but lacks."""
        required = self._deleted
        if sum(map(len, required)) <= DELETED_ACTORS_MAX:
            required = [history for history in required if not history.keys().isdisjoint(vector)]
        return uncovered(
            reduce(merge_contexts, required, self._vector if self.values else {}), vector
        )

    def lacks_deleted(self, vector: Vector) -> Vector:
        """Return the part of the deleted history that `vector` lacks. It may have been purged."""
        return uncovered(reduce(merge_contexts, self._deleted, {}), vector)

    def forget_purged(self) -> None:
        """Drop the deleted history, which no node holds any longer."""
        self._deleted = []

    def record_expired(self, response: m.GetOk, ring_ms: int | None) -> None:
        """Remember the expired values that a response reveals. Call this before `accept`.

        If it has the vector of the accepted state, a value in only one of the two may have expired.
        `ring_ms` is None if the ring time is unknown.
        """
        new, old = {*map(_identify, response.values)} - {*self._expired}, {*self.values}
        self._latest_ms = max(self._latest_ms, ring_ms or 0)
        if (new < old or new > old) and peek(response.context) == self._vector:
            changed = new ^ old
            due_ms = inf if ring_ms is None else self._latest_ms + SKEW_MS_MAX
        else:  # a write may have replaced a value, so only the time shows that it has expired
            changed = old - new
            due_ms = ring_ms or 0
        expired = [x for x in sorted(changed) if 0 < x.expires_ms <= due_ms]
        self._expired = (*self._expired, *expired)[-EXPIRED_MAX:]

    def without_expired(self, response: m.GetOk) -> m.GetOk:
        """Return a copy of a response without the values that were recorded as expired."""
        expired = self._expired  # usually empty, which saves the checksums
        values = [x for x in response.values if not expired or _identify(x) not in expired]
        return replace(response, values=values)

    def accept(self, response: m.GetOk) -> bool:
        """Adopt a response as the current state, and return whether that is a change."""
        vector, values = peek(response.context), tuple(map(_identify, response.values))
        changed = values != self.values or (bool(values) and vector != self._vector)
        self._vector, self.values = vector, values
        if vector and not values:
            related = [x for x in self._deleted if not x.keys().isdisjoint(vector)]
            others = [x for x in self._deleted if x not in related]
            self._deleted = [*others, reduce(merge_contexts, related, vector)]
        return changed
