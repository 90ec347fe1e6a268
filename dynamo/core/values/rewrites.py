"""Puts that store what they have read under a new dot, such as merged siblings.

So does an expiry change while the gate is closed, or from a client of 0.10.0 (see `touches`).

Such a *rewrite* has no content of its own. It supersedes the versions that it has read, and takes
the place of the newest in the order of concurrent values (`dvv.by_age`):

    site A    put v at 10:00      delete at 10:05
    site B                                           touch at 10:06, ordered at 10:00

Its timestamp is still the time of the rewrite, on which TTLs, purges and quarantine depend.

A rewrite must not bring back a value that has been removed since the read. With the action IF_SAME,
an expiry change therefore needs a live value. With REWRITE, a put is stored beside newer values
unless one of them is a delete, or has replaced the newest value that was read.
"""

from __future__ import annotations

from dynamo.core.base.messages import KEEP_TTL
from dynamo.core.values import dvv
from dynamo.core.values.intents import Intent


def as_rewrite(value: dvv.Value, clock: dvv.Clock, read_ms: int) -> dvv.Value:
    """Return a value that is ordered like the one that its client has read (`Put.stamp_ms`).

    That time is limited to the newest timestamp here, so that the next write always wins.
    """
    stored = dvv.values_of(clock)
    written_ms = max(map(dvv.written_ms, _with_time(stored, read_ms)), default=read_ms)
    newest_ms = max(x[dvv.STAMP_MS] for x in (value, *stored))
    return dvv.with_flags(value, max(1, min(written_ms, newest_ms)) << dvv.WRITTEN_SHIFT)


def may_add_sibling(intent: Intent, clock: dvv.Clock, context: dvv.Context) -> bool:
    """Whether a put with the action REWRITE may be stored beside versions that it has not read."""
    if not intent.read_ms:
        return True
    if dvv.has_unseen_delete(clock, context):
        return False
    is_held = bool(_with_time(dvv.covered_values(clock, context), intent.read_ms))
    return is_held or dvv.lacks_versions(clock, context)


def revives_expired_value(
    intent: Intent, clock: dvv.Clock, context: dvv.Context, visible: list[dvv.Value]
) -> bool:
    """Whether a rewrite gives a new expiry to a value that has expired since it was read."""
    if visible or intent.expiry_flags & KEEP_TTL or intent.is_delete:
        return False
    return not dvv.lacks_versions(clock, context)


def _with_time(values: list[dvv.Value], time_ms: int) -> list[dvv.Value]:
    """Select values by either of their times, because only a get reports `dvv.written_ms`."""
    return [x for x in values if time_ms in (x[dvv.STAMP_MS], dvv.written_ms(x))]
