"""Bounded caches of the contexts that each caller has seen.

A put replaces what its caller has read, and that caller's own writes since. `callers` identifies
the caller. A request or session has a `ContextCache`; a thread or task has `caller_contexts`, and
`SharedContexts` holds the latest context of any thread or task. Reads never expire. Those that
overflow a cache move to the `archive`.

A caller that has not read a key overwrites it (see `overwrite`). Its cached context only saves a
round trip, so it is dropped rather than archived.

    A reads a job, B adds `cancel` to it, and A saves its progress repeatedly. The saves replace
    each other and `cancel` remains as a sibling: values in a put's response do not count as read.

Overlapping calls. One caller's calls may run concurrently, so a response can be older than the
cache. A read that began before a put finished does not replace that put's context; otherwise the
next write would become a sibling of the previous one. Overlapping puts are kept in `own_puts`, for
each request or session, and together for the threads and tasks that use the same other one's read.

Partial contexts. A read that only fallback nodes served says nothing about the replicas' versions.
A delete with its context would leave them in place, so it counts as a delete without a read.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from itertools import count
from typing import Any
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace

from dynamo.client.causality.archive import Archive
from dynamo.client.causality.own_puts import OwnPuts
from dynamo.client.causality.uncertain_puts import UncertainPuts

KEYS_MAX = 10_000  # per cache; older reads move to the archive
SHARED = 0  # the caller number under which `SharedContexts` archives its keys
# The source of a thread's or task's entry: its own read, the read of a task that it has awaited or
# created, or the shared entry, which may have no read.
OWN, AWAITED, CREATED, BORROWED = range(4)

# A process-wide sequence that orders the starts and ends of calls, and numbers the callers. All its
# numbers pack into the same size, so what an archive evicts does not depend on earlier calls.
logical_time: Callable[[], int] = count(1 << 16).__next__


class CachedContext(msgspec.Struct, eq=False, gc=False, array_like=True, omit_defaults=True):
    """What one caller has seen of a key."""

    context: bytes
    is_read: bool  # False if the caller has only written the key
    by_put: bool
    ended: int  # the `logical_time` at which the call finished
    caller: int = SHARED  # the number of the thread or task
    source: int = OWN


pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(CachedContext).decode
_unpack_state = msgspec.msgpack.Decoder(tuple[CachedContext | None, bool, int]).decode


def archived(archive: Archive, caller: int, key: bytes) -> CachedContext | None:
    """Return a caller's archived entry, or None."""
    data = archive.get(caller, key)
    return _unpack(data) if data else None


def after_read(cached: CachedContext | None, began: int, context: bytes) -> CachedContext:
    """Return the cache entry after a read that started at `began` and returned `context`."""
    if cached is None or not cached.by_put or began > cached.ended:
        return CachedContext(context, True, False, logical_time())
    return replace(cached, is_read=True, source=min(cached.source, AWAITED))


class ContextCache:
    """One caller's contexts: an LRU cache of `limit` keys, whose reads overflow into `archive`."""

    __slots__ = ("_caller", "_keys", "_limit", "_lock", "_overflow", "_own_puts", "archive")

    updates_shared = (
        False  # whether `read` and `put` also do the work of `SharedContexts.record_context`
    )

    def __init__(
        self,
        limit: int = KEYS_MAX,
        lock: AbstractContextManager[Any] | None = None,
        archive: Archive | None = None,
    ) -> None:
        """Pass `lock` if threads share this cache."""
        # With a plain dict, finding the first item scans all deleted entries (6 us here).
        self._keys: OrderedDict[bytes, CachedContext] = OrderedDict()
        self._limit = limit
        self._lock = nullcontext() if lock is None else lock
        self._caller = logical_time()
        self.archive = archive
        self._overflow: Archive | None = None  # `archive`, once this cache has written to it
        self._own_puts: OrderedDict[bytes, OwnPuts] = OrderedDict()  # for some of `_keys`

    def __len__(self) -> int:
        return len(self._keys)

    @property
    def caller(self) -> int:
        """A number that identifies this thread, task, request or session."""
        return self._caller

    def scope(self) -> int:
        """Return a number that is equal for callers that share their unknown outcomes."""
        return self._caller

    def get(self, key: bytes) -> CachedContext | None:
        """Return the entry for a full key, or None."""
        seen = self._keys.get(key)
        if seen is None and self._overflow is not None:
            return archived(self._overflow, self._caller, key)
        return seen

    def is_unknown(self, key: bytes) -> bool:
        """Return True only if this caller's put needs neither `get` nor a shared context."""
        return False

    def copy_of_read(self, key: bytes) -> CachedContext | None:
        """Return one entry for all that this caller's put would replace, if it has read the key."""
        seen, puts = self.get(key), self._own_puts.get(key)
        if seen is None or not seen.is_read:
            return None
        return replace(seen, context=puts.context_for(seen.context)) if puts else seen

    def has_forgotten(self, key: bytes) -> bool:
        """Return whether the caller may have read the key although `get` knows of no read."""
        return self._overflow is not None and self._overflow.was_evicted(self._caller, key)

    def read(self, key: bytes, began: int, context: bytes, values: int = 1) -> None:
        """Record a read that started at `began`. `values` is the number of siblings."""
        with self._lock:
            self._keep(key, after_read(self.get(key), began, context))

    def put(self, key: bytes, context: bytes, is_read: bool = False, values: int = 1) -> None:
        """Record an acknowledged put that `context` covers. `values` is the number of siblings.

        `is_read` means that the put was based on a read, possibly one made elsewhere.
        """
        with self._lock:
            cached = self.get(key)
            is_read = is_read or (cached is not None and cached.is_read)
            self._keep(key, CachedContext(context, is_read, True, logical_time()))

    def own_puts(self, key: bytes) -> OwnPuts | None:
        """Return the other puts that this caller's put replaces, or None if there can be none."""
        with self._lock:
            if key in self._keys and key not in self._own_puts:
                self._own_puts[key] = OwnPuts(self._lock)
            return self._own_puts.get(key)

    def record_own_put(
        self, key: bytes, puts: OwnPuts, sent: bytes, context: bytes, basis: CachedContext
    ) -> None:
        """Add a put that `put` has just recorded to `puts`. `basis` is what `get` had returned."""
        puts.record(sent, context)

    def wrote(self, key: bytes, context: bytes) -> None:
        """Record an acknowledged put whose siblings the caller has not read.

        `context` must be that of the whole key. One without the siblings may not cover the put,
        because a version vector cannot skip an earlier dot of the same actor.
        """

    def updated(self, key: bytes, context: bytes) -> None:
        """Record an acknowledged CRDT update, applied to a state the caller may not have seen.

        The next put or delete overwrites the key. With the context of an older read, a delete would
        leave the update in place.
        """
        with self._lock:
            self._drop(key)

    def _drop(self, key: bytes) -> None:
        self._keys.pop(key, None)
        self._own_puts.pop(key, None)
        if self._overflow is not None:
            self._overflow.put(self._caller, key, b"")

    def _keep(self, key: bytes, seen: CachedContext) -> None:
        keys = self._keys
        keys[key] = seen
        keys.move_to_end(key)
        if len(keys) > self._limit:
            oldest, evicted = next(iter(keys.items()))
            if evicted.is_read and self.archive is not None:
                self._overflow = self.archive
                self.archive.put(self._caller, oldest, pack(evicted))
            self._own_puts.pop(oldest, None)
            keys.pop(oldest, None)  # last, because `get` takes no lock


class SharedKeyState:
    """The state of one key that all threads and tasks share."""

    __slots__ = ("is_read", "last_context", "latest", "lineage", "own_puts", "updated", "was_read")

    def __init__(self, data: bytes = b"") -> None:
        """`data` is the result of `pack`."""
        self.latest: CachedContext | None = None  # the entry of the caller that used the key last
        self.lineage: tuple[int, ...] = ()  # the numbers of that caller and its ancestors
        self.is_read = self.was_read = False  # by any caller, after and before `updated`
        self.updated = 0  # the `logical_time` of the last CRDT update; older entries are obsolete
        self.last_context = b""  # the latest context if it covered at most one value, else b""
        self.own_puts: OwnPuts | None = None  # of the callers that use the latest read
        if data:
            self.latest, self.is_read, self.updated = _unpack_state(data)
            self.was_read = True

    def pack(self) -> bytes:
        """Return the part of the state that is archived."""
        return pack((self.latest, self.is_read, self.updated))

    def forget_reads(self) -> None:
        """Make the entries of all threads and tasks obsolete."""
        self.was_read, self.is_read = self.was_read or self.is_read, False
        self.latest, self.own_puts, self.last_context = None, None, b""
        self.updated = logical_time()


_UNKNOWN_KEY = SharedKeyState()


class SharedContexts:
    """The contexts shared by one client's threads and tasks, and its uncertain puts."""

    __slots__ = (
        "_is_evicting",
        "_keys",
        "_lock",
        "archive",
        "has_overflowed",
        "is_shared",
        "last_bulk_calls",
        "limit",
        "overflowed",
        "partial",
        "put_ended",
        "uncertain",
    )

    def __init__(self, lock: AbstractContextManager[Any], limit: int = KEYS_MAX) -> None:
        self._keys: OrderedDict[bytes, SharedKeyState] = OrderedDict()
        self._is_evicting = False  # a key may be in neither the cache nor the archive
        self.partial: OrderedDict[bytes, None] = OrderedDict()  # contexts; each names its key
        self.limit = limit  # also for the cache of each thread, task and request
        self._lock = lock
        self.archive = Archive(lock)
        self.uncertain = UncertainPuts(lock)
        self.last_bulk_calls: dict[bytes, Any] = {}  # by bucket; see `calls.pacing`
        self.is_shared = False  # whether any caller has used a key that another one had read
        self.put_ended = 0  # of the latest put; a read that began later overlaps no put
        self.has_overflowed = False  # whether `overflowed` has ever had an entry
        # The `CallerContexts` that have dropped reads, by caller number.
        self.overflowed: WeakValueDictionary[int, Any] = WeakValueDictionary()

    def __len__(self) -> int:
        return len(self._keys)

    def _of(self, key: bytes) -> SharedKeyState:
        keys = self._keys
        known = keys.get(key)
        if known is None:
            data = self.archive.get(SHARED, key) if self.archive.in_use else b""
            known = keys[key] = SharedKeyState(data)
            if len(keys) > self.limit:
                self._is_evicting = True
                oldest, evicted = keys.popitem(False)
                if evicted.is_read or evicted.was_read:
                    self.archive.put(SHARED, oldest, evicted.pack())
                self._is_evicting = False
        else:
            keys.move_to_end(key)
        return known

    def _find(self, key: bytes) -> SharedKeyState:
        """Look a key up without moving it into the cache. The result must not be changed."""
        known = self._keys.get(key)
        if known is not None or not (self._is_evicting or self.archive.in_use):
            return known or _UNKNOWN_KEY
        with self._lock:  # another thread may be moving it
            return self._keys.get(key) or SharedKeyState(self.archive.get(SHARED, key))

    # --- contexts from responses

    def is_unknown(self, key: bytes) -> bool:
        """Return True only if no thread or task has read the key."""
        return not (key in self._keys or self._is_evicting or self.archive.in_use)

    def last_context(self, key: bytes) -> bytes:
        """Return the initial context for a put whose caller has not read the key."""
        known = self._keys.get(key)
        return b"" if known is None else known.last_context

    def record_context(self, key: bytes, context: bytes, values: int) -> None:
        """Record the context of a response, unless it covers siblings, which must be read first."""
        with self._lock:
            self._of(key).last_context = context if values < 2 else b""

    def is_partial(self, context: bytes) -> bool:
        """Whether a context is not based on any replica's versions."""
        return not context or context in self.partial

    def record_partial(self, context: bytes) -> None:
        """Remember that a context is not based on any replica's versions."""
        with self._lock:
            self.partial[context] = None
            if len(self.partial) > self.limit:
                self.partial.popitem(last=False)

    def record_complete(self, context: bytes) -> None:
        """Record that a replica has returned this context."""
        if self.partial:
            with self._lock:
                self.partial.pop(context, None)
