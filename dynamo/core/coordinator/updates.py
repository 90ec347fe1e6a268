"""Updates: puts that say what to change of a convergent value, which becomes a value at the mint.

    client -> a   PUT UPDATE [COUNTER, [[[], INCREMENT, 1]]]
    a             merges all values that its row holds, adds 1 under the dot that it mints, and
                  covers all of them: the row has one value again
    a -> b, c     REPLICATE      an ordinary object; nobody else knows of updates

What a value holds beyond its own change is why an update is applied once, by one node. Any other
put may be minted again elsewhere: it is the same value, and both go together (D5). A second
increment would count, and a register go back to what others have replaced. So

    * a client hands an update to one node only, and repeats it there, unless it is certain that
      nothing was done (`client.protocol.engine`);
    * that node knows the put id, in its row or among the superseded ones; if it may have forgotten
      it since the update began, it says that it cannot tell (`PutIds.knows_ids`);
    * a node that is no owner passes an update on to one owner, once, or stands in at once; a
      further attempt it cannot judge, as the first may lie with either. Nor can it when it has
      become an owner meanwhile: it would find no trace of what it had passed on.

Elements and flags, put in or taken out, are as good twice as once. A change of these alone goes on
at other nodes like any put, which ask for its id first (`repeatable`). A node that was cut off with
it in its hands may still apply it later: an add of its own, which wins over removes that did not
see it.

Invariant
  T4  An update that counts is applied once, or its client was told that nobody knows; then at most
      once.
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
from dynamo.core.coordinator.requests import Refused
from dynamo.core.values import convergent, dvv, packed
from dynamo.core.values.convergent import NAMES, Mismatch, OutOfBounds, Unseen

_unpack = msgspec.msgpack.Decoder().decode
# Any update may add its actor to the version vector.
_ACTOR_ENTRY_BYTES = 32


class Update:
    """One update on its way to its mint. Raises `Refused` where it cannot be."""

    __slots__ = (
        "_base", "_context", "_held", "_made", "_ops", "_shown", "kind", "repeatable", "size_max",
    )  # fmt: skip

    def __init__(
        self, payload: bytes, context: dvv.Context, size_max: int,
        shown: Callable[[dvv.Clock], list[dvv.Value]],
    ) -> None:  # fmt: skip
        try:
            self.kind, self._ops = _unpack(payload)
            self.repeatable = convergent.repeatable(self._ops)
        except (
            msgspec.DecodeError, RecursionError, TypeError, ValueError, LookupError,
        ) as error:  # fmt: skip
            raise Refused(INVALID, f"not an update: {error}") from None
        if type(self.kind) is not int or self.kind not in NAMES:
            raise Refused(INVALID, "an update of an unknown type")
        self._made = b""  # the payload of the first mint
        self._context = context  # what the client has seen; only removes mind
        self._shown = shown
        self._held: dict[bytes, None] = {}
        self._base = packed.empty(self.kind)
        self.size_max = size_max

    def over(self, clock: dvv.Clock) -> dvv.Context:
        """Take in all that a row holds; return what the new value covers.

        It may be called again, for the second mint after amnesia. The row then has the value of the
        first one, under a dot that was used twice: what that was made of counts, and not itself.
        """
        for _, flags, _, _, payload in self._shown(clock):
            if not flags & dvv.MERGES:
                raise Refused(
                    WRONG_TYPE, f"the key holds a plain value, and not a {NAMES[self.kind]}"
                )
            if payload != self._made:
                self._held[payload] = None
        try:
            states = [packed.decode(payload) for payload in self._held]
            for state in states:
                if state.kind != self.kind:
                    held, wanted = NAMES[state.kind], NAMES[self.kind]
                    raise Refused(WRONG_TYPE, f"the key holds a {held}, and not a {wanted}")
            base = packed.merge(states or [packed.empty(self.kind)])
            covered = convergent.both(base.known, dvv.context_of(clock))
            self._base = packed.with_known(base, covered)
        except Malformed as error:
            raise Refused(WRONG_TYPE, str(error)) from None
        return covered

    def made(self, value: dvv.Value, actor: bytes, n: int) -> dvv.Value:
        """The value that is minted as (actor, n)."""
        try:
            made = packed.apply(self._base, self._ops, actor, n, value[dvv.STAMP_MS], self._context)
        except Mismatch as error:
            raise Refused(WRONG_TYPE, str(error)) from None
        except Unseen as error:
            raise Refused(BAD_CONTEXT, str(error)) from None
        except OutOfBounds as error:
            raise Refused(TOO_LARGE, str(error)) from None
        except Malformed as error:
            raise Refused(INVALID, str(error)) from None
        # Decoded lists are many times larger than the payload: do not keep them during replication.
        self._base = packed.empty(self.kind)
        payload = packed.encode(made)
        if len(payload) > self.size_max and not self._only_shrinks(len(payload)):
            raise Refused(
                TOO_LARGE,
                f"the {NAMES[self.kind]} would have {len(payload):,} bytes; at most "
                f"{self.size_max:,} fit",
            )
        self._made = payload
        return *value[: dvv.PAYLOAD], payload

    def _only_shrinks(self, size: int) -> bool:
        """Merges can take a value over the limit. Removes must still work, to bring it back."""
        removes = all(verb == convergent.REMOVE for _, verb, *_ in self._ops)
        return removes and size <= sum(map(len, self._held)) + _ACTOR_ENTRY_BYTES


def check_plain(payload: bytes, flags: int) -> int:
    """The flags of a value that a client brings as it is, such as one from an export."""
    if flags & DELETE:
        return dvv.TOMBSTONE
    if payload[:1] != convergent.CONVERGENT:
        return dvv.PLAIN if flags & PLAIN else 0
    try:
        convergent.validate(payload)
    except Malformed as error:
        raise Refused(INVALID, str(error)) from None
    return dvv.MERGES


def refuse_plain(value: dvv.Value, shown: list[dvv.Value]) -> None:
    """Refuse a plain value where there are only convergent ones: it would undo them in passing."""
    plain = not value[dvv.FLAGS] & (dvv.TOMBSTONE | dvv.MERGES)
    if plain and shown and all(other[dvv.FLAGS] & dvv.MERGES for other in shown):
        kind = NAMES[convergent.kind_of(shown[0][dvv.PAYLOAD])]
        raise Refused(
            WRONG_TYPE,
            f"the key holds a {kind}, which a plain value cannot replace: delete it first",
        )
