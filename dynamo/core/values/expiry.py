"""The expiry of a value that rewrites others, as `modify`, a merge or a CRDT update does."""

from __future__ import annotations

from dynamo.core.base.messages import KEEP_TTL, UPDATE
from dynamo.core.values import dvv


def with_expiry(
    value: dvv.Value,
    flags: int,
    clock: dvv.Clock,
    context: dvv.Context,
    visible: list[dvv.Value],
    default_ttl_ms: int,
) -> dvv.Value:
    """Return a put's value with its final expiry. `visible` has the live values of `clock`.

    With KEEP_TTL, and in a CRDT update without a TTL, it inherits the latest expiry of the values
    that it replaces, if all of them expire. An expiry from the bucket's default TTL is renewed.
    """
    put_id, value_flags, stamp_ms, expires_ms, payload = value
    replaced: list[dvv.Value] = []
    if flags & UPDATE:
        default_ttl_ms = 0  # it does not apply to CRDTs
        replaced = [] if expires_ms else visible
    elif flags & KEEP_TTL:
        siblings = dvv.ids_of(dvv.discard(clock, context))
        replaced = [old for old in visible if old[dvv.PUT_ID] not in siblings]
    if replaced and all(old[dvv.EXPIRES_MS] for old in replaced):
        expires_ms = max(
            stamp_ms + default_ttl_ms if _has_default(old, default_ttl_ms) else old[dvv.EXPIRES_MS]
            for old in replaced
        )
    if default_ttl_ms and expires_ms == stamp_ms + default_ttl_ms:
        value_flags |= dvv.DEFAULT_TTL  # last write wins may still advance the timestamp
    return put_id, value_flags, stamp_ms, expires_ms, payload


def _has_default(value: dvv.Value, default_ttl_ms: int) -> bool:
    """Whether a value's expiry is from the default TTL. Nodes before 0.5.0 do not set the flag."""
    _, flags, stamp_ms, expires_ms, _ = value
    is_marked = bool(flags & dvv.DEFAULT_TTL)
    return bool(default_ttl_ms) and (is_marked or expires_ms - stamp_ms == default_ttl_ms)
