"""The puts that may have a dot which no context covers. A later put replaces them by their ids.

    uncertain put                      is named by a later put
    its outcome is unknown             of the same request or session, or else of any thread or task
    it was acknowledged, but resent    of the same caller, after a read

An unacknowledged put may contain the values that it has replaced, as that of `modify` does. It is
therefore named only by a put whose context covers those too. A request or session never names
another caller's put, because that caller may have repeated it successfully in another process.

Nodes remove the first attempt of a resent put once they learn that it was superseded (D5), but a
network partition can keep that from them. Puts are therefore named for a while, rather than once.
"""

from __future__ import annotations

from collections import OrderedDict
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from dynamo.core.base.messages import REPLACED_IDS_MAX, Malformed
from dynamo.core.values.context import peek
from dynamo.core.values.crdt import covers

KEYS_MAX = 100
NAMED_MS = 60_000  # after this, the next acknowledged put that names one is the last


class UncertainPut(NamedTuple):
    """`owner` is the caller of an acknowledged put, and the scope of any other."""

    put_id: bytes
    owner: int
    is_acknowledged: bool
    basis: bytes  # the context of the read that it depends on, or b""
    ended_ms: int


class UncertainPuts:
    """The latest uncertain puts of the most recent keys."""

    def __init__(self, lock: AbstractContextManager[Any]) -> None:
        self._lock = lock
        self.by_key: OrderedDict[bytes, tuple[UncertainPut, ...]] = OrderedDict()

    def record(self, key: bytes, put: UncertainPut) -> None:
        """Remember a put of a full key."""
        with self._lock:
            self.by_key[key] = (*self.by_key.pop(key, ()), put)[-REPLACED_IDS_MAX:]
            if len(self.by_key) > KEYS_MAX:
                self.by_key.popitem(last=False)

    def ids(self, key: bytes, scope: int, caller: int | None, context: bytes) -> tuple[bytes, ...]:
        """Return the ids for a put. `caller` is None unless it replaces its caller's writes."""
        if (puts := self.by_key.get(key)) is None:
            return ()
        own = [put for put in puts if put.owner == (caller if put.is_acknowledged else scope)]
        return tuple(put.put_id for put in own if _covers(context, put.basis))

    def forget(self, key: bytes, ids: tuple[bytes, ...], now_ms: int) -> None:
        """Drop the old ones among the puts that an acknowledged put has named."""
        with self._lock:
            puts = self.by_key.pop(key, ())
            if kept := [x for x in puts if x.put_id not in ids or now_ms < x.ended_ms + NAMED_MS]:
                self.by_key[key] = tuple(kept)


def _covers(context: bytes, basis: bytes) -> bool:
    try:
        return not basis or covers(peek(context) if context else {}, peek(basis))
    except Malformed:  # the node rejects the context
        return False
