"""What the caller of a put asked for. The progress of the write is in `put_state`."""

from __future__ import annotations

import msgspec

from dynamo.core.base import messages as m

# The fields of `messages.Put` that may differ between a put and one that overwrites it on a hot
# key. Every other field must be in `PutOptions`, or the overwritten put would ignore it.
NOT_COMPARED = (
    *("req", "timeout_ms", "ver", "phase", "attempt", "reservation", "routing"),  # its delivery
    "seen_ms",  # like its context
    "omit",  # the form of its response
    "key",  # only puts of the same key are compared
    *("context", "put_id", "value", "ttl_ms", "expires_ms"),  # the version that is overwritten
    "stamp_ms",  # only for puts that are never overwritten: backdated deletes and rewrites
)


class PutOptions(msgspec.Struct, frozen=True, gc=False):
    """The options of `messages.Put`, after the bucket's defaults. A TTL is part of the value."""

    mode: int
    flags: int
    w: int
    pw: int
    sites: int  # 0 for only the local site
    replaces: tuple[bytes, ...] = ()

    def is_satisfied_by(self, other: PutOptions) -> bool:
        """Whether this put may count as overwritten by `other`, and share its outcome (C6).

        All options must be equal. A weaker put would be acknowledged too early, and a stricter one
        could fail where this one succeeds. The TTLs may differ, because an overwrite replaces the
        expiry along with the value, unless it inherits the expiry.
        """
        is_plain = m.is_plain_overwrite(self.flags) and not self.flags & m.KEEP_TTL
        return is_plain and self == other


def options_of(request: m.Put) -> PutOptions:
    """Return the options of a put, which have not been validated."""
    sites = 0 if request.sites == 1 else request.sites
    return PutOptions(
        mode=request.mode,
        flags=request.flags,
        w=request.w,
        pw=request.pw,
        sites=sites,
        replaces=request.replaces,
    )
