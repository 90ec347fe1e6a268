"""The expiry of a value that rewrites others, as `modify`, a merge or a CRDT update does.

A rewrite renews an expiry from the bucket's default TTL, and keeps any other. A value's flags
therefore record the origin of its expiry:

    KNOWN_TTL                the client's own TTL, even if it equals the default
    KNOWN_TTL | DEFAULT_TTL  the default
    no KNOWN_TTL             stored before 0.6.0. A TTL that equals the default counts as it

The values that a client has read may be replaced or purged before its rewrite arrives. A response
therefore reports the origin of their expiry. Unless it is the default, the client sends that time.
"""

from __future__ import annotations

from dynamo.core.base.messages import BUCKET_TTL, KEEP_TTL, NO_TTL, OWN_TTL, UPDATE
from dynamo.core.values import dvv


def with_expiry(
    value: dvv.Value,
    flags: int,
    clock: dvv.Clock,
    context: dvv.Context,
    visible: list[dvv.Value],
    default_ttl_ms: int,
    start_ms: int = 0,
    is_fixed: bool = False,
) -> dvv.Value:
    """Return a put's value with its final expiry. `visible` has the live values of `clock`.

    With KEEP_TTL, and in a CRDT update without a TTL, it inherits the latest expiry of the values
    that it replaces, if all of them expire. With NO_TTL, its own expiry is not the default.
    A node that lacks a version that the client has read uses the TTL that the client copied from
    it, because its own values may be superseded and have another expiry.
    A TTL starts at `start_ms` if that is after the value's timestamp (see `ringtime`).
    `is_fixed` means that the client has sent the expiry time itself, so nothing is inherited.
    """
    put_id, value_flags, stamp_ms, expires_ms, payload = value
    start_ms = max(start_ms, stamp_ms)
    replaced: list[dvv.Value] = []
    if is_fixed:
        flags &= ~KEEP_TTL
    if flags & UPDATE:
        default_ttl_ms = 0  # it does not apply to CRDTs
        replaced = [] if expires_ms else visible
    elif flags & KEEP_TTL and not (expires_ms and dvv.lacks_versions(clock, context)):
        siblings = dvv.ids_of(dvv.discard(clock, context))
        replaced = [old for old in visible if old[dvv.PUT_ID] not in siblings]
        if not replaced and flags & NO_TTL:  # the client has read a value with a TTL
            replaced = _last_expired(dvv.covered_values(clock, context), stamp_ms)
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


def expiry_origin(values: list[dvv.Value], default_ttl_ms: int, now_ms: int) -> int:
    """Return the field `expiry_origin` of a response with these values."""
    if not values or not all(value[dvv.EXPIRES_MS] for value in values):
        return 0
    _, origin = max(_inherited(value, now_ms, default_ttl_ms) for value in values)
    return BUCKET_TTL if origin & dvv.DEFAULT_TTL else OWN_TTL


def _last_expired(values: list[dvv.Value], now_ms: int) -> list[dvv.Value]:
    """Return the value that has expired most recently, if there is one."""
    expired = [value for value in values if 0 < value[dvv.EXPIRES_MS] <= now_ms]
    return sorted(expired, key=dvv.end_ms)[-1:]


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
