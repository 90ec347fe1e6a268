"""The parameters of each kind of operation: the last fields of its message, in the same order.

They are msgspec structs because one is built for every request, and a named tuple takes several
times as long. mypyc cannot compile this module.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from dynamo.core.base import messages as m


class Params(msgspec.Struct, frozen=True, gc=False):
    """The base class of `Op.params`. An operation that sends nothing has no parameters."""


class GetParams(Params, frozen=True):
    """See `messages.Get`."""

    r: int = m.DEFAULT
    pr: int = m.DEFAULT
    flags: int = 0
    sites: int = m.DEFAULT

    def with_flags(self, flags: int) -> GetParams:
        """Return a copy that also has these flags."""
        return replace(self, flags=self.flags | flags)


class PutParams(Params, frozen=True):
    """See `messages.Put`."""

    w: int = m.DEFAULT
    pw: int = m.DEFAULT
    flags: int = 0
    ttl_ms: int = 0
    payload: bytes = b""
    expires_ms: int = 0
    stamp_ms: int = 0
    reservation: int = 0
    sites: int = m.DEFAULT

    def with_flags(self, flags: int) -> PutParams:
        """Return a copy that also has these flags."""
        return replace(self, flags=self.flags | flags)


class RingParams(Params, frozen=True):
    """See `messages.Ring`."""

    known_version: int = 0
    node: str = ""
    site: str = ""  # "" for the client's own


class StatusParams(Params, frozen=True):
    """See `messages.Status`."""

    what: str
    node: str = ""
    actors: list[bytes] = []


class ScanParams(Params, frozen=True):
    """See `messages.Scan`."""

    partition: int
    ver: int
    phase: int
    match: bytes
    start: bytes
    limit: int
    node: str = ""
    groups: int = 0
    share: int = 0
    shares: int = 0


class RangeParams(Params, frozen=True):
    """See `messages.Range`."""

    r: int
    span: m.Span


class ChangeParams(Params, frozen=True):
    """See `messages.Change`."""

    verb: str
    body: bytes


class WaitParams(Params, frozen=True):
    """See `messages.Wait`."""

    topic: bytes
    watcher: int
    epoch: int
    position: int
    hold_ms: int


NO_PARAMS = Params()
