"""Remembers the puts that were acknowledged after an attempt with an unknown outcome.

That attempt may have been stored under a second dot, which no context of the caller covers. Nodes
remove it once they learn that the put was superseded (D5), but a network partition can keep that
from them, and a lost disk can erase it. The caller may then be the only one that knows.

Such a copy has the put's id, which the response to a later put reports.
"""

from __future__ import annotations

from collections import OrderedDict
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

KEYS_MAX, PUTS_MAX = 100, 8


class Sibling(NamedTuple):
    """A value in the response to a put."""

    payload: bytes
    put_id: bytes


class ResentPuts:
    """The latest resent puts of the most recent keys."""

    def __init__(self, lock: AbstractContextManager[Any]) -> None:
        self._lock = lock
        self._puts: OrderedDict[bytes, tuple[tuple[int, bytes], ...]] = OrderedDict()

    def __contains__(self, key: bytes) -> bool:
        return key in self._puts

    def record(self, key: bytes, caller: int, put_id: bytes) -> None:
        """Remember an acknowledged put."""
        with self._lock:
            self._puts[key] = (*self._puts.pop(key, ()), (caller, put_id))[-PUTS_MAX:]
            if len(self._puts) > KEYS_MAX:
                self._puts.popitem(last=False)

    def without_copies(self, key: bytes, caller: int, values: list[Sibling]) -> list[Sibling]:
        """Return the values of a response that are not copies of this caller's resent puts."""
        puts = self._puts.get(key, ())
        return [value for value in values if (caller, value.put_id) not in puts]
