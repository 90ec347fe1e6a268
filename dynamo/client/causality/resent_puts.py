"""Remembers the puts that were acknowledged after an attempt with an unknown outcome.

That attempt may have been stored under a second dot, which no context of the caller covers. Nodes
remove it once they learn that the put was superseded (D5), but a network partition can keep that
from them, and a lost disk can erase it. The caller may then be the only one that knows.

A sibling counts as such a copy if it has the same payload and was stored during the same call.
"""

from __future__ import annotations

from collections import OrderedDict
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

KEYS_MAX, PUTS_MAX, BYTES_MAX = 100, 8, 64 << 10
CLOCK_ERROR_MS = 1_000  # between the coordinators of two attempts


class _Put(NamedTuple):
    caller: int
    payload: bytes
    earliest_ms: int  # the bounds of its timestamps
    latest_ms: int


class ResentPuts:
    """The latest resent puts of the most recent keys."""

    def __init__(self, lock: AbstractContextManager[Any]) -> None:
        self._lock = lock
        self._puts: OrderedDict[bytes, tuple[_Put, ...]] = OrderedDict()

    def record(self, key: bytes, caller: int, payload: bytes, stamp_ms: int, took_ms: int) -> None:
        """Remember a put that was acknowledged with this timestamp, `took_ms` after it began."""
        if len(payload) > BYTES_MAX:
            return
        put = _Put(caller, payload, stamp_ms - took_ms - CLOCK_ERROR_MS, stamp_ms + CLOCK_ERROR_MS)
        with self._lock:
            self._puts[key] = (*self._puts.pop(key, ()), put)[-PUTS_MAX:]
            if len(self._puts) > KEYS_MAX:
                self._puts.popitem(last=False)

    def without_copies(self, key: bytes, caller: int, values: list[Any]) -> list[Any]:
        """Return the values of a response that are not copies of this caller's resent puts."""
        puts = [put for put in self._puts.get(key, ()) if put.caller == caller]
        if not puts:
            return values
        return [
            value
            for value in values
            if not any(
                x.payload == value[1] and x.earliest_ms <= value[0] <= x.latest_ms for x in puts
            )
        ]
