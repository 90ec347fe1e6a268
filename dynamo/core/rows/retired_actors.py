"""Remembers the final counters of the actors in purged rows.

A client can rewrite a purged key with an old context, which brings back an actor with an outdated
counter. Continuing from there could reuse a dot (D3). For example, a writes (a,1) to (a,5), and the
key is deleted and purged. A client that saw (a,3) rewrites it through b. If a then issued (a,4), a
context with (a,5) would supersede that value unread. Using a new actor instead would add an entry
to the key's version vector after every purge.

The node therefore resumes the actor after its final counter, here at (a,6). That supersedes only
purged writes. A key whose row had a single actor resumes it even without a context.

Every replica records every actor of the row, in the transaction that purges it, because the record
also proves to a session or watch that a version was purged. Beyond `PURGED_MAX`, the oldest record
is dropped. Such an actor is never resumed; `Writes` removes it from a context instead.
"""

from __future__ import annotations

from collections import OrderedDict
from struct import Struct

from dynamo.core.base.spaces import META
from dynamo.core.base.store import Store
from dynamo.core.values import dvv
from dynamo.core.values.records import digest

PURGED_MAX = 50_000  # records of purged actors
REAPPEARED_MAX = 50_000  # local actors that have reappeared in a row and have not been resumed
UNKNOWN = 0  # the final counter of an actor that must not be resumed

# Keys in META
REAPPEARED_PREFIX = b"buried/"  # actor in `reappeared` -> b"1" and its final counter
_PURGED = b"purged/"  # purged actor -> _RECORD
_OVERFLOWED = b"purged overflow"
_RECORD = Struct(">Q8s")  # the final counter, and the key's hash if `actor_for_key` applies
_NO_KEY = bytes(8)


def _hash(storage_key: bytes) -> bytes:
    return digest(storage_key)[:8]


def store_unknown(store: Store, actor: bytes) -> None:
    """Record a purged actor that must not be resumed, before `RetiredActors` loads the records."""
    store.put(META, _PURGED + actor, _RECORD.pack(UNKNOWN, _NO_KEY))


class RetiredActors:
    """The actors of purged rows. A local one may continue only after its final counter."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._purged: OrderedDict[bytes, bytes] = OrderedDict()  # actor -> _RECORD, oldest first
        self._by_key: dict[bytes, bytes] = {}  # key hash -> actor
        self.reappeared: dict[bytes, int] = {}  # actor -> final counter, while a row has the actor
        self.overflowed = store.get(META, _OVERFLOWED) is not None  # a record has been dropped
        for key, record in store.scan(META, _PURGED, _PURGED + b"\xff" * 13):
            self._index(key[len(_PURGED) :], record)
        for key, record in store.scan(META, REAPPEARED_PREFIX, REAPPEARED_PREFIX + b"\xff" * 13):
            self.reappeared[key[len(REAPPEARED_PREFIX) :]] = int.from_bytes(record[1:], "big")

    def __len__(self) -> int:
        return len(self._purged) + len(self.reappeared)

    def final(self, actor: bytes) -> int | None:
        """Return an actor's last purged counter, UNKNOWN, or None if there is no record."""
        record = self._purged.get(actor)
        return self.reappeared.get(actor) if record is None else _RECORD.unpack(record)[0]

    def actor_for_key(self, storage_key: bytes) -> bytes:
        """Return the local actor that was the only one in a key's purged row, or b""."""
        return self._by_key.get(_hash(storage_key), b"") if self._by_key else b""

    def add(self, storage_key: bytes, clock: dvv.Clock, prefix: bytes) -> None:
        """Record the actors of a purged row. Local ones start with `prefix`."""
        is_single = len(clock) == 1 and clock[0][dvv.ACTOR].startswith(prefix)
        key_hash = _hash(storage_key) if is_single else _NO_KEY
        for actor, n, _ in clock:
            known = self.final(actor)
            self.remove(actor)
            is_unknown = known == UNKNOWN and actor.startswith(prefix)
            self._record(actor, UNKNOWN if is_unknown else max(n, known or 0), key_hash)
        while len(self._purged) > PURGED_MAX:
            self.remove(next(iter(self._purged)))
            if not self.overflowed:
                self.overflowed = True
                self._store.put(META, _OVERFLOWED, b"")

    def note_reappearance(self, actor: bytes, n: int, may_be_purged: bool) -> bool:
        """Return whether a purge explains a local actor's counter `n`, which its row lacks.

        If so, the actor is about to reappear in the row, and its record is kept until it is resumed
        or purged again. `may_be_purged` means that nothing else suggests that the row was lost.
        """
        final = self.final(actor)
        if final is None and self.overflowed and may_be_purged:
            final = UNKNOWN
        if final is None or UNKNOWN < final < n:
            return False
        if actor not in self.reappeared:
            if len(self.reappeared) >= REAPPEARED_MAX:
                return False
            self.remove(actor)
            self.reappeared[actor] = final
            self._store.put(META, REAPPEARED_PREFIX + actor, b"1" + final.to_bytes(8, "big"))
        return True

    def remove(self, actor: bytes) -> None:
        """Drop an actor's record, if there is one."""
        if self.reappeared.pop(actor, None) is not None:
            self._store.delete(META, REAPPEARED_PREFIX + actor)
        if (record := self._purged.pop(actor, None)) is not None:
            self._store.delete(META, _PURGED + actor)
            key_hash = _RECORD.unpack(record)[1]
            if self._by_key.get(key_hash) == actor:
                del self._by_key[key_hash]

    def forget(self, prefix: bytes) -> None:
        """Drop the actors in `reappeared` that belong to a retired generation."""
        for actor in [actor for actor in self.reappeared if actor.startswith(prefix)]:
            self.remove(actor)

    def _record(self, actor: bytes, final: int, key_hash: bytes) -> None:
        record = _RECORD.pack(final, key_hash)
        self._store.put(META, _PURGED + actor, record)
        self._index(actor, record)

    def _index(self, actor: bytes, record: bytes) -> None:
        self._purged[actor] = record
        if (key_hash := _RECORD.unpack(record)[1]) != _NO_KEY:
            self._by_key[key_hash] = actor
