"""Remembers the puts that were acknowledged after an attempt with an unknown outcome.

That attempt may have been stored under a second dot, which no context of the caller covers. Nodes
remove it once they learn that the put was superseded (D5), but a network partition can keep that
from them, and a lost disk can erase it. The caller may then be the only one that knows.

Such a copy has the put's id. Nodes before 0.10.0 do not report ids, so with them a sibling counts
as a copy if it has the same payload and was stored during the same call.
"""

from __future__ import annotations

from collections import OrderedDict
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

KEYS_MAX, PUTS_MAX, BYTES_MAX = 100, 8, 64 << 10
CLOCK_ERROR_MS = 1_000  # between the coordinators of two attempts


class Sibling(NamedTuple):
    """A value in the response to a put."""

    stamp_ms: int
    payload: bytes
    put_id: bytes | None  # None from nodes before 0.10.0

    def is_from(self, put_id: bytes, payload: bytes) -> bool:
        """Whether a put has written this value, as far as the response shows."""
        return self.payload == payload and self.put_id in (None, put_id)


class _Put(NamedTuple):
    caller: int
    put_id: bytes
    payload: bytes
    earliest_ms: int  # the bounds of its timestamps
    latest_ms: int


class ResentPuts:
    """The latest resent puts of the most recent keys."""

    def __init__(self, lock: AbstractContextManager[Any]) -> None:
        self._lock = lock
        self._puts: OrderedDict[bytes, tuple[_Put, ...]] = OrderedDict()

    def __contains__(self, key: bytes) -> bool:
        return key in self._puts

    def record(
        self, key: bytes, caller: int, put_id: bytes, payload: bytes, stamp_ms: int, took_ms: int
    ) -> None:
        """Remember a put that was acknowledged with this timestamp, `took_ms` after it began."""
        if len(payload) > BYTES_MAX:
            return
        earliest_ms = stamp_ms - took_ms - CLOCK_ERROR_MS
        put = _Put(caller, put_id, payload, earliest_ms, stamp_ms + CLOCK_ERROR_MS)
        with self._lock:
            self._puts[key] = (*self._puts.pop(key, ()), put)[-PUTS_MAX:]
            if len(self._puts) > KEYS_MAX:
                self._puts.popitem(last=False)

    def without_copies(self, key: bytes, caller: int, values: list[Sibling]) -> list[Sibling]:
        """Return the values of a response that are not copies of this caller's resent puts."""
        puts = [put for put in self._puts.get(key, ()) if put.caller == caller]
        return [
            value
            for value in values
            if not any(
                value.is_from(x.put_id, x.payload)
                and x.earliest_ms <= value.stamp_ms <= x.latest_ms
                for x in puts
            )
        ]
