"""Remembers local actors whose rows were garbage-collected, so that they are never reused.

A client can rewrite a deleted key with an old context, which brings back actors with outdated
counters. Continuing one could reuse a dot (D3). For example, a writes (a,1) to (a,5), and the key
is deleted and collected. A client that saw (a,3) rewrites it through b. If a then issued (a,4), a
context with (a,5) would supersede that value unread.

Without this record, the node would have to assume a rollback and retire all actors of the
partition, which lengthens every other key's clock. Actors are recorded in the transaction that
purges their row. Forgetting one beyond `BURIED_MAX` costs only such a retirement.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from dynamo.core.base.spaces import META
from dynamo.core.base.store import Store

BURIED_MAX = 50_000  # actors not seen since their purge; about 150 bytes each
MET_MAX = 50_000  # actors that have reappeared in a row and must not be continued
KEY = b"buried/"


class RetiredActors:
    """The per-key actors that this store must never use again."""

    __slots__ = ("_asleep", "_store", "met")

    def __init__(self, store: Store) -> None:
        self._store = store
        self._asleep: OrderedDict[bytes, None] = OrderedDict()
        self.met: dict[bytes, None] = {}
        for key, met in store.scan(META, KEY, KEY + b"\xff" * 13):
            (self.met if met else self._asleep)[key[len(KEY) :]] = None

    def add(self, actors: Iterable[bytes]) -> None:
        """Record the actors of a purged row."""
        for actor in actors:
            self.met.pop(actor, None)
            self._asleep[actor] = None
            self._store.put(META, KEY + actor, b"")
        while len(self._asleep) > BURIED_MAX:
            self._store.delete(META, KEY + self._asleep.popitem(last=False)[0])

    def meet(self, actor: bytes) -> bool:
        """Return whether a local actor that is missing from its row was retired by a purge."""
        if actor in self.met:
            return True
        if actor not in self._asleep or len(self.met) >= MET_MAX:
            return False
        del self._asleep[actor]
        self.met[actor] = None
        self._store.put(META, KEY + actor, b"1")
        return True

    def forget(self, prefix: bytes) -> None:
        """Drop the records for a prefix whose whole generation is retired."""
        for known in (self._asleep, self.met):
            for actor in [actor for actor in known if actor.startswith(prefix)]:
                del known[actor]
                self._store.delete(META, KEY + actor)
