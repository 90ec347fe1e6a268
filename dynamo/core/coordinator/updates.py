"""CRDT updates: puts that carry operations, which the coordinator applies to the stored value.

    client -> a   PUT UPDATE [COUNTER, [[[], INCREMENT, 1]]]
    a             merges all values in its row, adds 1 under a new dot, and supersedes all of them
    a -> b, c     REPLICATE      an ordinary object; replicas never see the operations

An update must be applied once, by one node. Any other put may get a second dot elsewhere, because
both have the same value and are superseded together (D5). A second increment would count twice, and
a second register assignment could undo a later one. Therefore:

    * A client sends an update to one node and retries it only there, unless it is certain that
      nothing was done (`client.protocol.engine`).
    * That node finds the put id in its row or among the superseded ids. If it may have lost the id
      since the update began, it reports an unknown outcome (`PutIds.is_complete_since`).
    * A node that is not a replica forwards an update once, to one replica, or acts as the fallback
      immediately. It reports an unknown outcome for a retry, because either node may have the first
      attempt. It does so even if it has become a replica since, because forwarding stores nothing.

Adding or removing set elements and flags is idempotent. An update with only such operations is
retried on other nodes like any put, after a lookup of its id (`repeatable`). An isolated node may
still apply the first attempt later. That is a separate add, which wins over concurrent removes.

Invariant
  T4  A non-idempotent update is applied exactly once, or at most once if its client was told that
      the outcome is unknown.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from dynamo.core.base.messages import (
    BAD_CONTEXT,
    DELETE,
    INVALID,
    PLAIN,
    TOO_LARGE,
    WRONG_TYPE,
    Malformed,
)
from dynamo.core.coordinator.requests import Rejected
from dynamo.core.values import crdt, dvv, packed
from dynamo.core.values.crdt import NAMES, OutOfBounds, TypeMismatch, UnseenAdd

_unpack = msgspec.msgpack.Decoder().decode
# Any update may add its actor to the version vector.
_ACTOR_ENTRY_BYTES = 32


class CrdtUpdate:
    """One CRDT update, from validation to its new value. Raises `Rejected` if it is invalid."""

    __slots__ = (
        "_base",
        "_context",
        "_first_result",
        "_inputs",
        "_ops",
        "_visible_values",
        "kind",
        "repeatable",
        "size_max",
    )  # fmt: skip

    def __init__(
        self, payload: bytes, context: dvv.Context, size_max: int,
        visible_values: Callable[[dvv.Clock], list[dvv.Value]],
    ) -> None:  # fmt: skip
        try:
            self.kind, self._ops = _unpack(payload)
            self.repeatable = crdt.repeatable(self._ops)
        except (
            msgspec.DecodeError, RecursionError, TypeError, ValueError, LookupError,
        ) as error:  # fmt: skip
            raise Rejected(INVALID, f"not an update: {error}") from None
        if type(self.kind) is not int or self.kind not in NAMES:
            raise Rejected(INVALID, "an update of an unknown type")
        self._first_result = b""  # the payload of the first application
        self._context = context  # what the client has seen; used only by removes
        self._visible_values = visible_values
        self._inputs: dict[bytes, None] = {}
        self._base = packed.empty(self.kind)
        self.size_max = size_max

    def prepare(self, clock: dvv.Clock) -> dvv.Context:
        """Merge the row's values, and return the context that the new value supersedes.

        It is called again if a rollback requires a new dot. The row then contains the first result
        under a reused dot, so that result is ignored and its inputs are kept.
        """
        for _, flags, _, _, payload in self._visible_values(clock):
            if not flags & dvv.CRDT:
                raise Rejected(
                    WRONG_TYPE, f"the key holds a plain value, and not a {NAMES[self.kind]}"
                )
            if payload != self._first_result:
                self._inputs[payload] = None
        try:
            states = [packed.decode(payload) for payload in self._inputs]
            for state in states:
                if state.kind != self.kind:
                    held, wanted = NAMES[state.kind], NAMES[self.kind]
                    raise Rejected(WRONG_TYPE, f"the key holds a {held}, and not a {wanted}")
            base = packed.merge(states or [packed.empty(self.kind)])
            covered = crdt.merge_contexts(base.known, dvv.context_of(clock))
            self._base = packed.with_known(base, covered)
        except Malformed as error:
            raise Rejected(WRONG_TYPE, str(error)) from None
        return covered

    def build(self, value: dvv.Value, actor: bytes, n: int) -> dvv.Value:
        """Apply the operations and return the value for dot (actor, n)."""
        try:
            state = packed.apply(
                self._base, self._ops, actor, n, value[dvv.STAMP_MS], self._context
            )
        except TypeMismatch as error:
            raise Rejected(WRONG_TYPE, str(error)) from None
        except UnseenAdd as error:
            raise Rejected(BAD_CONTEXT, str(error)) from None
        except OutOfBounds as error:
            raise Rejected(TOO_LARGE, str(error)) from None
        except Malformed as error:
            raise Rejected(INVALID, str(error)) from None
        # Decoded lists are many times larger than the payload: do not keep them during replication.
        self._base = packed.empty(self.kind)
        payload = packed.encode(state)
        if len(payload) > self.size_max and not self._only_shrinks(len(payload)):
            raise Rejected(
                TOO_LARGE,
                f"the {NAMES[self.kind]} would have {len(payload):,} bytes; at most "
                f"{self.size_max:,} fit",
            )
        self._first_result = payload
        return *value[: dvv.PAYLOAD], payload

    def _only_shrinks(self, size: int) -> bool:
        """Merges can take a value over the limit. Removes must still work, to bring it back."""
        removes = all(verb == crdt.REMOVE for _, verb, *_ in self._ops)
        return removes and size <= sum(map(len, self._inputs)) + _ACTOR_ENTRY_BYTES


def check_plain(payload: bytes, flags: int) -> int:
    """Validate a complete value from a client, such as an imported one, and return its flags."""
    if flags & DELETE:
        return dvv.TOMBSTONE
    if payload[:1] != crdt.CRDT_TAG:
        return dvv.PLAIN if flags & PLAIN else 0
    try:
        crdt.validate(payload)
    except Malformed as error:
        raise Rejected(INVALID, str(error)) from None
    return dvv.CRDT


def refuse_plain(value: dvv.Value, visible: list[dvv.Value]) -> None:
    """Reject a plain value for a key that holds only CRDTs, which it would silently replace."""
    plain = not value[dvv.FLAGS] & (dvv.TOMBSTONE | dvv.CRDT)
    if plain and visible and all(other[dvv.FLAGS] & dvv.CRDT for other in visible):
        kind = NAMES[crdt.kind_of(visible[0][dvv.PAYLOAD])]
        raise Rejected(
            WRONG_TYPE,
            f"the key holds a {kind}, which a plain value cannot replace: delete it first",
        )
