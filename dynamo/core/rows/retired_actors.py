"""Own actors whose rows were collected: meeting one of them again means nothing, and it stays dead.

Whoever deleted a key may keep the context of that for years, and write the key anew with it. The
row then has entries of actors whose counts nobody knows any more. To continue one of them could use
a dot twice (D3):

    a has minted (a,1) to (a,5); the key was deleted, and collected. A client that last saw (a,3)
    writes the key again, through b. Were the entry continued at a, it would give out (a,4) again,
    and whoever holds a context with (a,5) would cover the new value without having seen it.

Without a memory all that a node can do is to take it for a sign that its store went back in time,
and retire all actors of the arc; with each of them every other key of the arc gets a longer clock.
So the actors of a collected row are written down, in the same transaction. What is forgotten of
them, beyond `BURIED_MAX`, costs such a generation, and nothing else.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from dynamo.core.base.spaces import META
from dynamo.core.base.store import Store

BURIED_MAX = 50_000  # not met since; about 150 bytes each
MET_MAX = 50_000  # in a row again, and not to be continued there
KEY = b"buried/"


class RetiredActors:
    """The actors of one store that are never to mint again, key by key."""

    __slots__ = ("_asleep", "_store", "met")

    def __init__(self, store: Store) -> None:
        self._store = store
        self._asleep: OrderedDict[bytes, None] = OrderedDict()
        self.met: dict[bytes, None] = {}
        for key, met in store.scan(META, KEY, KEY + b"\xff" * 13):
            (self.met if met else self._asleep)[key[len(KEY) :]] = None

    def add(self, actors: Iterable[bytes]) -> None:
        """Their row is erased."""
        for actor in actors:
            self.met.pop(actor, None)
            self._asleep[actor] = None
            self._store.put(META, KEY + actor, b"")
        while len(self._asleep) > BURIED_MAX:
            self._store.delete(META, KEY + self._asleep.popitem(last=False)[0])

    def meet(self, actor: bytes) -> bool:
        """An own actor that no row explains: whether it is one of these, and nothing is wrong."""
        if actor in self.met:
            return True
        if actor not in self._asleep or len(self.met) >= MET_MAX:
            return False
        del self._asleep[actor]
        self.met[actor] = None
        self._store.put(META, KEY + actor, b"1")
        return True

    def forget(self, prefix: bytes) -> None:
        """All actors with this prefix are retired: nobody needs to know more of them."""
        for known in (self._asleep, self.met):
            for actor in [actor for actor in known if actor.startswith(prefix)]:
                del known[actor]
                self._store.delete(META, KEY + actor)
