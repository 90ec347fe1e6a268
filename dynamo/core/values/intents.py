"""What a put means. On the wire, that is a mode and some flags, which only this module decodes.

    action        the put supersedes                   if the row has other versions
    ADD_SIBLING   nothing                              it becomes their sibling
    REPLACE       what its context covers              it becomes their sibling
    UPDATE        the states that it is applied to     it is applied to them too (see `updates`)
    REWRITE       what its context covers              it becomes their sibling if that undoes no
                                                       write (see `rewrites`); otherwise CONFLICT
    OVERWRITE     the current value                    CONFLICT, unless it may replace them unseen
    IF_SAME       what its context covers              CONFLICT
    IF_EXISTS     likewise, and that includes a value  CONFLICT, also if the key has no live value
    TOUCH         nothing (see `touches`)              likewise, and if the row lacks a version

In a last-write-wins bucket, a put without a condition supersedes every version instead, and a
rewrite is treated like IF_SAME. `put_decision` applies these rules.
"""

from __future__ import annotations

from enum import Enum

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.values.crdt import CRDT_TAG

ACTION_FLAGS = m.UPDATE | m.IF_SAME | m.IF_EXISTS | m.TOUCH


class Action(Enum):
    """What a put does with the key's versions. `mode` and `flags` are its encoding."""

    ADD_SIBLING = m.BLIND, 0
    REPLACE = m.CAUSAL, 0
    UPDATE = m.CAUSAL, m.UPDATE
    REWRITE = m.CAUSAL, m.IF_SAME
    OVERWRITE = m.AUTO, 0
    IF_SAME = m.AUTO, m.IF_SAME
    IF_EXISTS = m.AUTO, m.IF_SAME | m.IF_EXISTS
    TOUCH = m.AUTO, m.IF_SAME | m.TOUCH

    def __init__(self, mode: int, flags: int) -> None:
        self.mode = mode
        self.flags = flags
        self.is_conditional = flags & m.IF_SAME != 0
        self.must_cover_row = mode == m.AUTO
        self.needs_value = flags & (m.IF_EXISTS | m.TOUCH) != 0


_ACTIONS = {action.value: action for action in Action}


class Intent(msgspec.Struct, frozen=True, gc=False):
    """An action, and the properties of the value that affect where it may be stored."""

    action: Action
    is_delete: bool = False
    is_plain: bool = False  # its value is not based on a read
    is_crdt: bool = False  # its value is a whole CRDT state, such as an imported one
    is_unread: bool = False  # its client has received siblings without reading them
    expiry_flags: int = 0  # for `with_expiry`
    has_fixed_expiry: bool = False
    read_ms: int = 0  # see `Put.stamp_ms`


def intent_of(request: m.Put) -> Intent | None:
    """Decode a put, or return None if its mode and flags have no meaning together."""
    flags = request.flags
    action = _ACTIONS.get((request.mode, flags & ACTION_FLAGS))
    if action is None or (flags & (m.UPDATE | m.TOUCH) and flags & m.DELETE):
        return None
    return Intent(
        action,
        is_delete=flags & m.DELETE != 0,
        is_plain=flags & m.PLAIN != 0,
        is_crdt=request.value[:1] == CRDT_TAG,
        is_unread=flags & m.UNREAD != 0,
        expiry_flags=flags & (m.KEEP_TTL | m.NO_TTL | m.KEEP_NO_TTL | m.UPDATE),
        has_fixed_expiry=request.expires_ms > 0 and action is not Action.IF_EXISTS,
        read_ms=request.stamp_ms,
    )
