"""The model of expiry for CRDTs, whose updates renew each other's contents.

A key is treated as one copy that expires a TTL after its last update:

    update 1   |--------|                        a read here must return 1 and 2
    update 2         |--------|
    update 3                        |--------|   a read here must return only 3

The bounds of each interval come from `expiry`. The manual states one limit: a state that expires
before it meets a renewal is lost once a node frees it. `FreedStates` watches the disks for that.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from dynamo.core.values import dvv
from dynamo.sim.checkers.history import Write
from dynamo.sim.checkers.oracle import Oracle


def may_have_expired(
    oracle: Oracle, change: Write, updates: Sequence[Write], is_sure: Callable[[Write], bool]
) -> bool:
    """Whether a key may have expired since `change`. `is_sure` selects the updates that count."""
    renewals = [write for write in updates if write.lifetime and is_sure(write)]
    for write in updates:
        if write.stored_ms < change.begun_ms or not write.lifetime:
            continue
        if oracle.may_have_expired(write):
            ttl_ms = write.lifetime.shortest_ms
            end_ms = oracle.expiry.earliest_ms(ttl_ms, write.begun_ms, write.stored_ms)
            if not any(write.stored_ms < x.begun_ms and x.stored_ms < end_ms for x in renewals):
                return True
    return False


def has_expired(oracle: Oracle, change: Write, updates: Sequence[Write], read_ms: int) -> bool:
    """Whether a key has certainly expired between `change` and a read that began at `read_ms`."""
    stored = sorted((x for x in updates if x.stored_ms >= 0), key=lambda x: x.begun_ms)
    if change not in stored or not all(write.lifetime for write in stored):
        return False

    def is_expired_at(at_ms: int, earlier: Sequence[Write]) -> bool:
        return all(
            at_ms > oracle.expiry.latest_ms(x.lifetime.longest_ms, x.begun_ms, x.stored_ms, at_ms)
            for x in reversed(earlier)
            if x.lifetime
        )

    later = range(stored.index(change) + 1, len(stored))
    is_interrupted = any(is_expired_at(stored[at].begun_ms, stored[:at]) for at in later)
    return is_interrupted or is_expired_at(read_ms, stored)


class FreedStates:
    """The states of one key that a node freed after their expiry, and that none had renewed."""

    def __init__(self) -> None:
        # A state is identified by its put id and its expiry.
        self._renewed: set[tuple[bytes, int]] = set()
        self._freed_ms: dict[tuple[bytes, int], int] = {}  # -> when a node last freed it

    def note_commit(self, before: dvv.Clock, after: dvv.Clock, wall_ms: int, now_ms: int) -> None:
        """Record how a row or hint has changed on a node whose ring time is `wall_ms`."""
        held = {value[dvv.PUT_ID]: value for value in dvv.values_of(after)}
        for value in dvv.values_of(before):
            put_id, flags, _, expires_ms, _ = value
            if flags & dvv.TOMBSTONE or not expires_ms or held.get(put_id) == value:
                continue
            is_extended = put_id in held and held[put_id][dvv.EXPIRES_MS] != expires_ms
            if is_extended or (wall_ms < expires_ms and put_id not in held):
                self._renewed.add((put_id, expires_ms))
            else:
                self._freed_ms[put_id, expires_ms] = now_ms

    def any_since(self, since_ms: int) -> bool:
        """Whether such a state was freed at or after this time."""
        return any(ms >= since_ms and x not in self._renewed for x, ms in self._freed_ms.items())
