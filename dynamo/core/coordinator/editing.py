"""Applies edits: cache increments and web session saves, which many callers make on one key.

As a read-modify-write in the client, each would conflict with all the others. The coordinator
instead changes its own row and replicates an ordinary value. The response carries that
value. Nothing is unpickled: see `values.edits`.

An edit is sent with UPDATE and EDIT. It is rejected if the row does not hold a suitable value, and
the client then reads and writes the value itself.

Unlike a counter's increment, an edit is retried on other nodes. Merging a session's fields is
idempotent, and a cache may miscount during failures.

Invariant
  T5  An edit never supersedes a web session's revocation marker, so it can neither revive the
      session nor shorten the marker's lifetime.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from dynamo.core.base.messages import INVALID, KEEP_TTL, TOO_LARGE, WRONG_TYPE
from dynamo.core.coordinator.requests import Rejected
from dynamo.core.values import dvv, edits, web_session
from dynamo.core.values.edits import Increment, SessionChange, pack_integer, unpack_integer
from dynamo.core.values.expiry import with_expiry


class Edit:
    """One edit, from validation to its new value. Raises `Rejected` if it cannot be applied."""

    def __init__(
        self,
        payload: bytes,
        context: dvv.Context,
        size_max: int,
        visible_values: Callable[[dvv.Clock], list[dvv.Value]],
        default_ttl_ms: int,
        ttl_start_ms: int,
    ) -> None:
        try:
            self._edit: Increment | SessionChange = edits.decode(payload)
        except (msgspec.DecodeError, RecursionError) as error:
            raise Rejected(INVALID, f"not an edit: {error}") from None
        self._context = context  # what the client has read
        self._size_max = size_max
        self._visible_values = visible_values
        self._default_ttl_ms = default_ttl_ms
        self._ttl_start_ms = ttl_start_ms
        self._clock: dvv.Clock = []

    def prepare(self, clock: dvv.Clock) -> dvv.Context:
        """Keep the row, and return a context that supersedes all of it."""
        self._clock = clock
        return dvv.context_of(clock)

    def build(self, value: dvv.Value, actor: bytes, n: int) -> dvv.Value:
        """Apply the edit to the row's values."""
        visible = self._visible_values(self._clock)
        if not visible:
            raise Rejected(WRONG_TYPE, "the key has no value to edit")
        if isinstance(self._edit, Increment):
            return self._incremented(self._edit, value, _base(self._edit, visible))
        return self._merged_session(self._edit.record, value, visible)

    def _incremented(self, edit: Increment, value: dvv.Value, base: dvv.Value) -> dvv.Value:
        """Add to one sibling, and keep its expiry."""
        number = unpack_integer(edit.prefix, edit.suffix, base[dvv.PAYLOAD])
        if number is None or base[dvv.FLAGS] & dvv.CRDT:
            raise Rejected(WRONG_TYPE, "the value is not a 64-bit integer")
        payload = pack_integer(edit.prefix, edit.suffix, number + edit.delta)
        if payload is None:
            raise Rejected(WRONG_TYPE, "the result is not a 64-bit integer")
        stamp_ms = max(value[dvv.STAMP_MS], base[dvv.STAMP_MS])
        result = value[dvv.PUT_ID], 0, stamp_ms, 0, payload
        # An inferred default may be the entry's own timeout, and a rate limit must expire.
        default_ttl_ms = self._default_ttl_ms if base[dvv.FLAGS] & dvv.KNOWN_TTL else 0
        return with_expiry(result, KEEP_TTL, [], {}, [base], default_ttl_ms, self._ttl_start_ms)

    def _merged_session(
        self, change: web_session.Record, value: dvv.Value, visible: list[dvv.Value]
    ) -> dvv.Value:
        """Give the result that readers would get by merging a whole record with its siblings."""
        stored = [web_session.decode(sibling[dvv.PAYLOAD]) for sibling in visible]
        merged = web_session.merge([change, *(record for each in stored for record in each)])
        is_behind = any(dvv.counter(self._clock, a) < n for a, n in self._context.items())
        if merged.ended or is_behind or not all(stored):
            raise Rejected(WRONG_TYPE, "the key does not hold the web session that was read")
        expires_ms = value[dvv.EXPIRES_MS]
        if dvv.is_covered(self._clock, self._context):  # only then may it shorten the session
            merged.lifetime_ms, merged.expires_ms = change.lifetime_ms, change.expires_ms
        else:
            expires_ms = max(expires_ms, *(sibling[dvv.EXPIRES_MS] for sibling in visible))
        client_now_ms = change.expires_ms - change.lifetime_ms
        merged.fields = web_session.without_old_removals(merged.fields, client_now_ms)
        payload = web_session.encode(merged)
        if len(payload) > self._size_max:
            raise Rejected(
                TOO_LARGE,
                f"the web session would have {len(payload):,} bytes; at most "
                f"{self._size_max:,} fit",
            )
        return value[dvv.PUT_ID], dvv.CRDT, value[dvv.STAMP_MS], expires_ms, payload


def _base(edit: Increment, visible: list[dvv.Value]) -> dvv.Value:
    """Return the sibling to increment: by default the newest, which is what a cache reads."""
    if not edit.to_greatest:
        return visible[0]
    return max(visible, key=lambda x: unpack_integer(edit.prefix, edit.suffix, x[dvv.PAYLOAD]) or 0)
