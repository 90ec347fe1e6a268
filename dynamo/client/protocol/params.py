"""The parameters of each kind of operation: the fields of its message that the caller chooses.

They reach the message by name, so their order does not matter. The contributing guide lists the
steps for adding an option.

They are msgspec structs because one is built for every request, and a named tuple takes several
times as long.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from dynamo.core.base import messages as m
from dynamo.core.values.intents import ACTION_FLAGS, Action

# The parameters that have another name in their message.
_MESSAGE_NAMES = {"partition": "arc", "payload": "value", "topic": "key"}


class Params(msgspec.Struct, frozen=True, gc=False):
    """The base class of `Op.params`. An operation that sends nothing has no parameters."""

    def message_fields(self) -> dict[str, Any]:
        """Return the parameters as keyword arguments for their message."""
        return {_MESSAGE_NAMES.get(name, name): value for name, value in asdict(self).items()}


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
    omit: int = m.OMIT_REPEATED
    replaces: tuple[bytes, ...] = ()

    def with_flags(self, flags: int) -> PutParams:
        """Return a copy that also has these flags."""
        return replace(self, flags=self.flags | flags)

    def for_action(self, action: Action) -> PutParams:
        """Return these parameters with the flags of an action, and of no other."""
        flags = self.flags & ~ACTION_FLAGS | action.flags
        return self if flags == self.flags else replace(self, flags=flags)

    def as_rewrite(self, stamp_ms: int) -> PutParams:
        """Return a copy that stands for the value with this time (see `core.values.rewrites`)."""
        return replace(self, flags=self.flags & ~m.RESERVE, stamp_ms=stamp_ms)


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
    more: list[tuple[int, int, int]] = []
    key_prefix: bytes = b""


class RangeParams(Params, frozen=True):
    """See `messages.Range`."""

    r: int
    span: m.Span
    value_bytes: int = 0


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
