"""Decides which values of a stored row a reader sees.

Every way of reading calls `visible_values`: gets, scans, ranges, exports, quarantine listings,
`explain`, the offline tools and the fake client. A row can hold a live value that no reader sees,
so neither the tombstone flag nor the expiry of a single value is enough.
"""

from __future__ import annotations

from collections.abc import Iterable

from dynamo.core.base.messages import Malformed
from dynamo.core.values import dvv, last_write_wins
from dynamo.core.values.crdt_siblings import is_state, renew
from dynamo.core.values.resent_updates import without_first_attempts
from dynamo.core.values.touches import with_equal_copies

_INTERACTING = dvv.CRDT | dvv.TOUCHED  # the flags of values that can change their siblings


def reconcile(clock: dvv.Clock) -> dvv.Clock:
    """Apply what the siblings of a row imply for each other. Replicas store the result."""
    values = dvv.values_of(clock)
    if len(values) < 2 or not dvv.all_flags(values) & _INTERACTING:
        return clock
    clock = with_equal_copies(clock)
    try:
        return renew(without_first_attempts(clock)) if any(map(is_state, values)) else clock
    except Malformed:
        return clock  # reading the value reports the error


def visible_values(
    clock: dvv.Clock, is_last_write_wins: bool, wall_ms: int, superseded: Iterable[bytes] = ()
) -> list[dvv.Value]:
    """Return the values that a reader sees at `wall_ms`, newest first.

    `is_last_write_wins` is the mode of the key's bucket. `superseded` has the put ids that are
    known to be superseded (D5).
    """
    values = dvv.values_of(clock)
    if len(values) > 1:
        if dvv.all_flags(values) & _INTERACTING:
            clock = reconcile(clock)
            values = dvv.values_of(clock)
        if is_last_write_wins:
            return last_write_wins.visible_values(clock, wall_ms, superseded)
    return dvv.live_among(values, wall_ms, superseded)
