"""Compares the options of two puts of one key, which may then share their outcome."""

from __future__ import annotations

from dynamo.core.base import messages as m

# The fields of `messages.Put` that may differ between a put and one that overwrites it on a hot
# key. Every other field must be in `options_of`, or the overwritten put would ignore it.
NOT_COMPARED = (
    *("req", "timeout_ms", "ver", "phase", "attempt", "reservation", "routing"),  # its delivery
    "seen_ms",  # like its context
    "omit",  # the form of its response
    "key",  # only puts of the same key are compared
    *("context", "put_id", "value", "ttl_ms", "expires_ms"),  # the version that is overwritten
    "stamp_ms",  # only for puts that are never overwritten: backdated deletes and rewrites
)


def options_of(request: m.Put) -> tuple[object, ...]:
    """Return the options of a put. A TTL is part of its value, and one site is the default."""
    return request.mode, request.flags, request.w, request.pw, request.sites or 1, request.replaces


def is_satisfied_by(request: m.Put, other: m.Put) -> bool:
    """Whether a put may count as overwritten by `other`, and share its outcome (C6).

    All options must be equal. A weaker put would be acknowledged too early, and a stricter one
    could fail where this one succeeds. The TTLs may differ, because an overwrite replaces the
    expiry along with the value, unless it inherits the expiry.
    """
    is_plain = m.is_plain_overwrite(request.flags) and not request.flags & m.KEEP_TTL
    return is_plain and options_of(request) == options_of(other)
