"""The puts that may have a dot which no context covers. A later put replaces them by their ids.

    uncertain put                      is named by a later put
    its outcome is unknown             of the same request or session, or else of any thread or task
    it was acknowledged, but resent    of the same caller, after a read

An unacknowledged put may contain the values that it has replaced, as that of `modify` does. It is
therefore named only by a put whose context covers those too. A request or session never names
another caller's put, because that caller may have repeated it successfully in another process.

The context of a put that has siblings also covers the superseded dots of its actor, which its
caller may never have read. For those siblings, the context that the caller had before decides.

Nodes remove the first attempt of a resent put once they learn that it was superseded (D5), but a
network partition can keep that from them. Puts are therefore named for a while, rather than once.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container
from contextlib import AbstractContextManager, suppress
from typing import Any, NamedTuple

from dynamo.core.base.messages import REPLACED_IDS_MAX, Malformed
from dynamo.core.values.context import peek, split
from dynamo.core.values.crdt import covers

KEYS_MAX = 100
CONTEXTS_MAX = 1_000  # of puts that have siblings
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
        # A put's context -> the put id of each sibling -> the context before that one appeared.
        self._earlier_contexts: OrderedDict[bytes, dict[bytes, bytes]] = OrderedDict()

    def record(self, key: bytes, put: UncertainPut) -> None:
        """Remember a put of a full key."""
        with self._lock:
            self.by_key[key] = (*self.by_key.pop(key, ()), put)[-REPLACED_IDS_MAX:]
            if len(self.by_key) > KEYS_MAX:
                self.by_key.popitem(last=False)

    def record_siblings(self, sent: bytes, context: bytes, sibling_ids: list[bytes]) -> None:
        """Remember that a put with the context `sent` has returned `context` and siblings."""
        earlier = self._before_siblings(sent)
        with self._lock:
            self._earlier_contexts[context] = {x: earlier.get(x, sent) for x in sibling_ids}
            if len(self._earlier_contexts) > CONTEXTS_MAX:
                self._stop_naming(self._earlier_contexts.popitem(last=False)[1])

    def _stop_naming(self, put_ids: Container[bytes]) -> None:
        """Leave these puts as siblings, because their earlier contexts have been evicted."""
        for key, puts in self.by_key.items():
            self.by_key[key] = tuple(put for put in puts if put.put_id not in put_ids)

    def _before_siblings(self, context: bytes) -> dict[bytes, bytes]:
        earlier: dict[bytes, bytes] = {}
        with suppress(Malformed):  # the node rejects the context
            for part in split(context):
                earlier |= self._earlier_contexts.get(part, {})
        return earlier

    def ids(self, key: bytes, scope: int, caller: int | None, context: bytes) -> tuple[bytes, ...]:
        """Return the ids for a put. `caller` is None unless it replaces its caller's writes."""
        if (puts := self.by_key.get(key)) is None:
            return ()
        own = [put for put in puts if put.owner == (caller if put.is_acknowledged else scope)]
        earlier = self._before_siblings(context)
        return tuple(x.put_id for x in own if _covers(earlier.get(x.put_id, context), x.basis))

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
