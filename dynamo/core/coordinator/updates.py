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
have applied the first attempt too. Both have the same tag, so a remove or delete of the retry also
removes the first attempt (see `causal_context` and `resent_updates`).

An expired state is not merged, and its contents do not count as removed: a replica that this node
cannot reach may have renewed them. The state stays in the row until it is released, because such a
renewal also extends it.

Invariants
  T4  A non-idempotent update is applied exactly once, or at most once if its client was told that
      the outcome is unknown.
  T6  An update removes only what its operations name, and what a delete in its row has removed.
  T7  A remove, delete or touch that has read the retry of an update also covers its first attempt.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from dynamo.core.base.messages import BAD_CONTEXT, INVALID, TOO_LARGE, WRONG_TYPE, Malformed
from dynamo.core.coordinator.requests import Rejected
from dynamo.core.values import crdt, dvv, packed
from dynamo.core.values.causal_context import GAP, CausalContext, tag_of_put
from dynamo.core.values.crdt import NAMES, OutOfBounds, TypeMismatch, UnseenAdd
from dynamo.core.values.crdt_siblings import is_state
from dynamo.core.values.resent_updates import context_in

_unpack = msgspec.msgpack.Decoder().decode
# Any update may add its actor to the version vector, a gap before it, the start of a lifetime, and
# its tag if it was resent.
_ACTOR_ENTRY_BYTES = 128
EXPIRED_STATES_MAX = 3  # that an update leaves in its row
# A tag adds 8 bytes to each element. So that bulk loads keep the capacity of a set, an update with
# more additions has none if the value exceeds this share of the size limit.
TAGGED_CHANGES_MAX, TAGGED_SHARE = 10, 16


class CrdtUpdate:
    """One CRDT update, from validation to its new value. Raises `Rejected` if it is invalid."""

    __slots__ = (
        "_base",
        "_context",
        "_first_dot",
        "_first_result",
        "_follows_expiry",
        "_inputs",
        "_ops",
        "_ops_bytes",
        "_visible_values",
        "is_retry",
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
        self._ops_bytes = len(payload)
        self._first_result = b""  # the payload of the first application
        self._first_dot: dvv.Context = {}
        self._context = context  # what the client has seen; used only by removes
        self._visible_values = visible_values
        self._inputs: dict[bytes, int] = {}  # payload -> when it was written
        self._base = packed.empty(self.kind)
        self._follows_expiry = False  # the row has a state that expires, or has replaced one
        self.is_retry = False  # another node may have applied an earlier attempt
        self.size_max = size_max

    def prepare(self, clock: dvv.Clock) -> dvv.Context:
        """Merge the row's values, and return the context that the new value supersedes.

        It is called again if a rollback requires a new dot. The row then contains the first result
        under a reused dot, so that result is ignored and its inputs are kept.
        """
        for value in self._visible_values(clock):
            if not value[dvv.FLAGS] & dvv.CRDT:
                raise Rejected(
                    WRONG_TYPE, f"the key holds a plain value, and not a {NAMES[self.kind]}"
                )
            if value[dvv.PAYLOAD] != self._first_result:
                self._inputs[value[dvv.PAYLOAD]] = dvv.written_ms(value)
        try:
            self._base = self._merged_inputs(clock)
        except Malformed as error:
            raise Rejected(WRONG_TYPE, str(error)) from None
        covered = crdt.merge_contexts(self._base.known, dvv.context_of(clock))
        if self._follows_expiry:
            for actor, n in self._states_to_keep(clock):
                covered[actor] = n - 1
        return {actor: n for actor, n in covered.items() if n}

    def _merged_inputs(self, clock: dvv.Clock) -> packed.PackedState:
        """The state to which the operations apply."""
        states = [packed.decode(payload) for payload in self._inputs]
        for state in states:
            if state.kind != self.kind:
                held, wanted = NAMES[state.kind], NAMES[self.kind]
                raise Rejected(WRONG_TYPE, f"the key holds a {held}, and not a {wanted}")
        base = packed.merge(states or [packed.empty(self.kind)])
        context = CausalContext(base.known, base.removed)
        self._follows_expiry = context.since_ms > 0
        for value in dvv.values_of(clock):
            if value[dvv.FLAGS] & dvv.CRDT and value[dvv.EXPIRES_MS]:
                self._follows_expiry = True
            elif value[dvv.FLAGS] & dvv.TOMBSTONE and value[dvv.PAYLOAD]:
                deleted = context_in(value)
                deleted.since_ms = 0  # a new lifetime begins
                context.join(deleted)
        # Unless a state has expired, whatever else the row knows was deleted.
        gone = self._first_dot if self._follows_expiry else dvv.context_of(clock)
        context.join(CausalContext(gone))
        return packed.with_known(_with_entries(base, context), context.known)

    def _states_to_keep(self, clock: dvv.Clock) -> list[tuple[bytes, int]]:
        """The row dots of the latest expired states, which a renewal elsewhere may extend."""
        if not all(value[dvv.FLAGS] & dvv.CRDT for value in dvv.values_of(clock)):
            return []  # under last write wins, a state may be hidden without having expired
        expired = [
            (values[0][dvv.EXPIRES_MS], actor, n)
            for actor, n, values in clock
            if values
            and is_state(values[0])
            and values[0][dvv.EXPIRES_MS]
            and values[0][dvv.PAYLOAD] not in self._inputs
            and self._base.known.get(actor, 0) < n
        ]
        return [(actor, n) for _, actor, n in sorted(expired)[-EXPIRED_STATES_MAX:]]

    def build(self, value: dvv.Value, actor: bytes, n: int) -> dvv.Value:
        """Apply the operations and return the value for dot (actor, n)."""
        stamp_ms = max(1, value[dvv.STAMP_MS])
        context = CausalContext(self._base.known, self._base.removed)
        if not context.since_ms and (self._follows_expiry or value[dvv.EXPIRES_MS]):
            context.since_ms = max(1, min([stamp_ms, *self._inputs.values()]))
        ops, tag = self._ops, self._tag(value[dvv.PUT_ID])
        if tag in context.resent:
            ops = []  # the state has a retry of this update, and may have removed it since
        elif tag and self.is_retry:
            context.resent[tag] = stamp_ms
        if context.resent:
            context.forget_old_tags(stamp_ms)
        base = _with_entries(self._base, context)
        try:
            state = packed.apply(base, ops, actor, n, value[dvv.STAMP_MS], self._context, tag)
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
        self._first_result, self._first_dot = payload, {actor: n}
        return *value[: dvv.PAYLOAD], payload

    def is_in_effect(self, clock: dvv.Clock) -> bool:
        """Whether a row that has superseded this update still has anything that it added."""
        states = [x[dvv.PAYLOAD] for x in self._visible_values(clock) if x[dvv.FLAGS] & dvv.CRDT]
        if not self.repeatable:
            return bool(states)  # a later increment replaces its dot, but includes its amount
        ((actor, n),) = self._first_dot.items()
        only_own = CausalContext({actor: n}, [(actor, n - 1, GAP)] * (n > 1))
        for state in map(crdt.decode, states):
            removal = crdt.CrdtState(state.kind, only_own.known, only_own.entries())
            if crdt.merge([state, removal]).store != state.store:
                return True
        return False

    def _tag(self, put_id: bytes) -> int:
        """The tag of this update and its dots, or 0 if it needs none or has no room for one."""
        if not self.repeatable:
            return 0
        additions = sum(op[1] != crdt.REMOVE for op in self._ops)
        size = self._ops_bytes + sum(map(len, self._inputs))
        if additions > TAGGED_CHANGES_MAX and size > self.size_max // TAGGED_SHARE:
            return 0
        return tag_of_put(put_id)

    def _only_shrinks(self, size: int) -> bool:
        """Merges can take a value over the limit. Removes must still work, to bring it back."""
        removes = all(verb == crdt.REMOVE for _, verb, *_ in self._ops)
        return removes and size <= sum(map(len, self._inputs)) + _ACTOR_ENTRY_BYTES


def _with_entries(state: packed.PackedState, context: CausalContext) -> packed.PackedState:
    removed = context.entries()
    return state if removed == state.removed else state._replace(removed=removed)
