"""The properties of a bucket, as the client and the admin API return them."""

from __future__ import annotations

from typing import NamedTuple


class Properties(NamedTuple):
    """A bucket's settings, which apply unless a call overrides them. None is the default.

    `conflicts` is "siblings" or "newest" (last write wins). `type` restricts the bucket to one
    CRDT: "counter", "set", "register", "flag" or "map". `r` and `w` are consistency levels. `ttl`
    is in seconds.
    """

    conflicts: str = "siblings"
    type: str | None = None
    r: int | str | None = None
    w: int | str | None = None
    ttl: float | None = None
