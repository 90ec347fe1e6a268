"""The expiry of a value that rewrites others, as `modify`, a merge or a CRDT update does.

A rewrite renews an expiry from the bucket's default TTL, and keeps any other. A value's flags
therefore record the origin of its expiry:

    KNOWN_TTL                the client's own TTL, even if it equals the default
    KNOWN_TTL | DEFAULT_TTL  the default
    no KNOWN_TTL             from a node before 0.6.0. A TTL that equals the default counts as it

An *expiry change*, such as a `touch`, writes the payload that it has read under a new dot. It
supersedes that version, and takes its place in the order of concurrent values (`dvv.by_age`):

    site A    put v at 10:00      delete at 10:05
    site B                                           touch at 10:06, ordered at 10:00

Its timestamp is still the time of the change, on which TTLs, purges and quarantine depend.
"""

from __future__ import annotations

from dynamo.core.base.messages import KEEP_TTL, NO_TTL, UPDATE
from dynamo.core.values import dvv


def with_expiry(
    value: dvv.Value,
    flags: int,
    clock: dvv.Clock,
    context: dvv.Context,
    visible: list[dvv.Value],
    default_ttl_ms: int,
    start_ms: int = 0,
) -> dvv.Value:
    """Return a put's value with its final expiry. `visible` has the live values of `clock`.

    With KEEP_TTL, and in a CRDT update without a TTL, it inherits the latest expiry of the values
    that it replaces, if all of them expire. With NO_TTL, its own expiry is not the default.
    A node that lacks a version that the client has read uses the TTL that the client copied from
    it, because its own values may be superseded and have another expiry.
    A TTL starts at `start_ms` if that is after the value's timestamp (see `ringtime`).
    """
    put_id, value_flags, stamp_ms, expires_ms, payload = value
    start_ms = max(start_ms, stamp_ms)
    replaced: list[dvv.Value] = []
    if flags & UPDATE:
        default_ttl_ms = 0  # it does not apply to CRDTs
        replaced = [] if expires_ms else visible
    elif flags & KEEP_TTL and not (expires_ms and _lacks_versions(clock, context)):
        siblings = dvv.ids_of(dvv.discard(clock, context))
        replaced = [old for old in visible if old[dvv.PUT_ID] not in siblings]
    origin = dvv.KNOWN_TTL
    if replaced and all(old[dvv.EXPIRES_MS] for old in replaced):
        expires_ms, origin = max(_inherited(old, start_ms, default_ttl_ms) for old in replaced)
    elif default_ttl_ms and expires_ms == start_ms + default_ttl_ms:
        if flags & KEEP_TTL:  # the client copied the TTL from a value that this node lacks
            origin = dvv.DEFAULT_TTL
        elif not flags & NO_TTL:
            origin |= dvv.DEFAULT_TTL
    if expires_ms and not value_flags & dvv.CRDT:
        value_flags |= origin
    return put_id, value_flags, stamp_ms, expires_ms, payload


def as_expiry_change(value: dvv.Value, clock: dvv.Clock, written_ms: int) -> dvv.Value:
    """Return a value that is ordered at `written_ms`, the time that its client has read.

    That time is limited to the newest timestamp here, so that the next write always wins.
    """
    newest_ms = max(x[dvv.STAMP_MS] for x in (value, *dvv.values_of(clock)))
    return dvv.with_flags(value, max(1, min(written_ms, newest_ms)) << dvv.WRITTEN_SHIFT)


def _lacks_versions(clock: dvv.Clock, context: dvv.Context) -> bool:
    return any(dvv.counter(clock, actor) < n for actor, n in context.items())


def _inherited(old: dvv.Value, start_ms: int, default_ttl_ms: int) -> tuple[int, int]:
    """Return the expiry that a rewrite inherits from a value, and the flags for its origin."""
    _, flags, stamp_ms, expires_ms, _ = old
    is_known = flags & dvv.KNOWN_TTL
    is_default = flags & dvv.DEFAULT_TTL or (
        not is_known and expires_ms - stamp_ms == default_ttl_ms
    )
    if default_ttl_ms and is_default:
        return start_ms + default_ttl_ms, is_known | dvv.DEFAULT_TTL
    return expires_ms, dvv.KNOWN_TTL
