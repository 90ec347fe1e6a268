"""Bounded caches of the contexts that each caller has seen.

A put replaces what its caller has read, and that caller's own writes since. `callers` identifies
the caller. A request or session has a `ContextCache`; a thread or task has a `CallerContexts`, and
`SharedContexts` holds the latest context of any thread or task. Reads that overflow a cache move to
the `archive`.

A caller that has not read a key overwrites it (see `overwrite`). Its cached context only saves a
round trip, so it is dropped rather than archived.

    A reads a job, B adds `cancel` to it, and A saves its progress repeatedly. The saves replace
    each other and `cancel` remains as a sibling: values in a put's response do not count as read.

Overlapping calls. One caller's calls may run concurrently, so a response can be older than the
cache. A read that began before a put finished does not replace that put's context; otherwise the
next write would become a sibling of the previous one. Overlapping puts are kept in `own_puts`, for
each request or session, and together for all threads and tasks that use another one's read.

Unknown outcomes. A put that got no response may have been stored, and none of the caller's contexts
covers it. Its id is remembered. If the only siblings of the next acknowledged put are such
puts, that put is repeated to replace them. A request or session never replaces another caller's
value this way, because that caller may have repeated its put successfully in another process.
The second copy of an acknowledged put is replaced in the same way (see `resent_puts`).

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

from dynamo.client.causality.archive import Archive
from dynamo.client.causality.own_puts import OwnPuts
from dynamo.client.causality.resent_puts import ResentPuts, Sibling

KEYS_MAX = 10_000  # per cache; older reads move to the archive
SHARED = 0  # the caller number under which `SharedContexts` archives its keys
OWN_CONTEXT_MS = 30_000  # how long a thread or task prefers its own context to the shared one
SEEN_MIN = 100  # keys that a thread or task caches before it looks for expired ones
UNKNOWN_KEYS_MAX, UNKNOWN_PUTS_MAX, UNKNOWN_BYTES_MAX = 100, 8, 64 << 10

# A process-wide sequence that orders the starts and ends of calls, and numbers the callers. All its
# numbers pack into the same size, so what an archive evicts does not depend on earlier calls.
logical_time: Callable[[], int] = count(1 << 16).__next__


class CachedContext(msgspec.Struct, eq=False, gc=False, array_like=True, omit_defaults=True):
    """What one caller has seen of a key."""

    context: bytes
    is_read: bool  # False if the caller has only written the key
    by_put: bool
    at_ms: int
    ended: int  # the `logical_time` at which the call finished
    era: int = 0  # the key's `SharedKeyState.era` when this entry was recorded
    caller: int = SHARED  # the number of the thread or task
    is_inherited: bool = False  # `is_read` refers to the read of another thread or task


_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(CachedContext).decode


def _archived(archive: Archive, caller: int, key: bytes) -> CachedContext | None:
    data = archive.get(caller, key)
    return _unpack(data) if data else None


def after_read(
    cached: CachedContext | None, began: int, context: bytes, now_ms: int, era: int = 0
) -> CachedContext:
    """Return the cache entry after a read that started at `began` and returned `context`."""
    if cached is None or not cached.by_put or began > cached.ended:
        return CachedContext(context, True, False, now_ms, logical_time(), era)
    cached.is_read, cached.is_inherited = True, False
    return cached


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
        self._own_puts: dict[bytes, OwnPuts] = {}  # for some of `_keys`

    def __len__(self) -> int:
        return len(self._keys)

    @property
    def caller(self) -> int:
        """A number that identifies this thread, task, request or session."""
        return self._caller

    def scope(self) -> int:
        """Return a number that is equal for callers that share their unknown outcomes."""
        return self._caller

    def get(self, key: bytes, now_ms: int = 0) -> CachedContext | None:
        """Return the entry for a full key, or None."""
        seen = self._keys.get(key)
        if seen is None and self._overflow is not None:
            return _archived(self._overflow, self._caller, key)
        return seen

    def has_forgotten(self, key: bytes) -> bool:
        """Return whether the caller may have read the key although `get` knows of no read."""
        return self._overflow is not None and self._overflow.was_evicted(self._caller, key)

    def read(
        self, key: bytes, began: int, context: bytes, now_ms: int = 0, values: int = 1
    ) -> None:
        """Record a read that started at `began`. `values` is the number of siblings."""
        with self._lock:
            self._keep(key, after_read(self.get(key), began, context, now_ms))

    def put(
        self, key: bytes, context: bytes, now_ms: int = 0, is_read: bool = False, values: int = 1
    ) -> None:
        """Record an acknowledged put that `context` covers. `values` is the number of siblings.

        `is_read` means that the put was based on a read, possibly one made elsewhere.
        """
        with self._lock:
            cached = self.get(key)
            is_read = is_read or (cached is not None and cached.is_read)
            self._keep(key, CachedContext(context, is_read, True, now_ms, logical_time()))

    def own_puts(self, key: bytes) -> OwnPuts | None:
        """Return the other puts that this caller's put replaces, or None if there can be none."""
        with self._lock:
            if key in self._keys and key not in self._own_puts:
                self._own_puts[key] = OwnPuts(self._lock)
            return self._own_puts.get(key)

    def record_own_put(self, key: bytes, puts: OwnPuts, sent: bytes, context: bytes) -> None:
        """Add a put that `put` has just recorded to the result of `own_puts`."""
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
                self.archive.put(self._caller, oldest, _pack(evicted))
            self._own_puts.pop(oldest, None)
            keys.pop(oldest, None)  # last, because `get` takes no lock


class SharedKeyState:
    """The state of one key that all threads and tasks share."""

    __slots__ = ("era", "is_read", "last_context", "latest", "own_puts")

    def __init__(self, archived: CachedContext | None = None) -> None:
        self.era = logical_time() if archived is None else archived.era  # other eras are obsolete
        self.latest = archived  # the entry of the caller that used the key last
        self.is_read = archived is not None  # by any caller
        self.last_context = b""  # the latest context if it covered at most one value, else b""
        self.own_puts: OwnPuts | None = None  # of the callers that have not read the key


class SharedContexts:
    """The contexts shared by one client's threads and tasks, and its unresolved puts."""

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
        "own_ms",
        "partial",
        "put_ended",
        "resent",
        "unknown_outcomes",
    )

    def __init__(
        self, lock: AbstractContextManager[Any], limit: int = KEYS_MAX, own_ms: int = OWN_CONTEXT_MS
    ) -> None:
        self._keys: OrderedDict[bytes, SharedKeyState] = OrderedDict()
        # Full key -> the scope, id and payload of each put that may have been stored.
        self.unknown_outcomes: OrderedDict[bytes, tuple[tuple[int, bytes, bytes], ...]]
        self.unknown_outcomes = OrderedDict()
        self._is_evicting = False  # a key may be in neither the cache nor the archive
        self.partial: OrderedDict[bytes, None] = OrderedDict()  # contexts; each names its key
        self.limit = limit  # also for the cache of each thread, task and request
        self.own_ms = own_ms
        self._lock = lock
        self.archive = Archive(lock)
        self.resent = ResentPuts(lock)
        self.last_bulk_calls: dict[bytes, Any] = {}  # by bucket; see `calls.pacing`
        self.is_shared = False  # whether any caller has used a key that another one had read
        self.put_ended = 0  # of the latest put; a read that began later overlaps no put
        self.has_overflowed = False  # whether `overflowed` has ever had an entry
        # Threads and tasks whose own caches have dropped recent reads, by caller number.
        self.overflowed: WeakValueDictionary[int, CallerContexts] = WeakValueDictionary()

    def __len__(self) -> int:
        return len(self._keys)

    def _of(self, key: bytes) -> SharedKeyState:
        keys = self._keys
        known = keys.get(key)
        if known is None:
            archived = _archived(self.archive, SHARED, key) if self.archive.in_use else None
            known = keys[key] = SharedKeyState(archived)
            if len(keys) > self.limit:
                self._is_evicting = True
                oldest, evicted = keys.popitem(False)
                if evicted.is_read:
                    self.archive.put(SHARED, oldest, _pack(evicted.latest))
                self._is_evicting = False
        else:
            keys.move_to_end(key)
        return known

    def _find(self, key: bytes) -> SharedKeyState | None:
        """Look a key up without moving it into the cache."""
        known = self._keys.get(key)
        if known is not None or not (self._is_evicting or self.archive.in_use):
            return known
        with self._lock:  # another thread may be moving it
            archived = _archived(self.archive, SHARED, key) if self.archive.in_use else None
            return self._keys.get(key) or (None if archived is None else SharedKeyState(archived))

    # --- contexts from responses

    def is_unknown(self, key: bytes) -> bool:
        """Return True only if no thread or task can have a context of the key."""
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

    def record_unknown_outcome(
        self, key: bytes, caller: ContextCache, payload: bytes, put_id: bytes
    ) -> None:
        """Remember a put whose outcome is unknown."""
        if len(payload) > UNKNOWN_BYTES_MAX:
            return
        with self._lock:
            outcomes = (*self.unknown_outcomes.get(key, ()), (caller.scope(), put_id, payload))
            self.unknown_outcomes[key] = outcomes[-UNKNOWN_PUTS_MAX:]
            while len(self.unknown_outcomes) > UNKNOWN_KEYS_MAX:
                self.unknown_outcomes.popitem(last=False)

    def clear_unknown_outcomes(self, key: bytes) -> None:
        """Forget the key's unknown outcomes, after an acknowledged put that has no siblings."""
        with self._lock:
            self.unknown_outcomes.pop(key, None)

    def are_own(self, key: bytes, caller: ContextCache, values: list[Sibling]) -> bool:
        """Return whether each value is a different one of this caller's unknown outcomes."""
        others = values[:]
        for scope, put_id, payload in self.unknown_outcomes.get(key, ()):
            if (own := Sibling(payload, put_id)) in others and scope == caller.scope():
                others.remove(own)
        return not others


class CallerContexts(ContextCache):
    """The contexts of one thread or task. Keys not used recently fall back to `SharedContexts`."""

    __slots__ = ("__weakref__", "_seen", "_seen_max", "_shared_contexts")

    updates_shared = True

    def __init__(self, shared: SharedContexts) -> None:
        self._shared_contexts = shared
        self._caller = logical_time()
        self._overflow = None
        self._seen: dict[bytes, CachedContext] = {}
        self._seen_max = SEEN_MIN if shared.limit > SEEN_MIN else shared.limit

    def scope(self) -> int:
        """See `ContextCache.scope`."""
        return SHARED

    def get(self, key: bytes, now_ms: int = 0) -> CachedContext | None:
        """Return the entry on which this caller's next put is based."""
        known = self._shared_contexts._find(key)
        if known is None or known.latest is None:
            return None
        own, latest = self._own(key, known), known.latest
        if own is not None and now_ms - own.at_ms < self._shared_contexts.own_ms:
            return own
        if latest.is_read is known.is_read:
            return latest
        return msgspec.structs.replace(latest, is_read=known.is_read)

    def has_forgotten(self, key: bytes) -> bool:
        """See `ContextCache.has_forgotten`."""
        archive = self._shared_contexts.archive
        return archive.in_use and archive.was_evicted(SHARED, key)

    def _own(self, key: bytes, known: SharedKeyState) -> CachedContext | None:
        """Return this thread's or task's own latest entry for the key."""
        latest = known.latest
        if latest is None or latest.caller == self._caller:
            return latest
        own = self._seen.get(key)
        if own is None and self._overflow is not None:
            own = _archived(self._overflow, self._caller, key)
        return own if own is not None and own.era == known.era else None

    def _record(self, key: bytes, known: SharedKeyState, seen: CachedContext) -> None:
        """Make `seen` the latest, archiving the previous one if its caller has no other copy."""
        shared, last = self._shared_contexts, known.latest
        if last is not None and last.caller != self._caller and last.is_read:
            shared.is_shared = True
            other = shared.overflowed.get(last.caller) if shared.has_overflowed else None
            if (
                other is not None
                and key not in other._seen
                and seen.at_ms - last.at_ms < shared.own_ms
            ):
                shared.archive.put(last.caller, key, _pack(last))
        seen.caller = self._caller
        known.latest = self._seen[key] = seen

    def read(
        self, key: bytes, began: int, context: bytes, now_ms: int = 0, values: int = 1
    ) -> None:
        """See `ContextCache.read`."""
        shared = self._shared_contexts
        with shared._lock:
            known = shared._of(key)
            if began > shared.put_ended:
                seen = CachedContext(context, True, False, now_ms, logical_time(), known.era)
            else:
                seen = after_read(self._own(key, known), began, context, now_ms, known.era)
            self._record(key, known, seen)
            known.is_read = True
            known.last_context = context if values < 2 else b""
        if len(self._seen) > self._seen_max:
            self._evict(now_ms)

    def put(
        self, key: bytes, context: bytes, now_ms: int = 0, is_read: bool = False, values: int = 1
    ) -> None:
        """See `ContextCache.put`."""
        shared = self._shared_contexts
        with shared._lock:
            known = shared._of(key)
            seen = CachedContext(context, is_read, True, now_ms, logical_time(), known.era)
            if not is_read and known.latest is not None and (cached := self._own(key, known)):
                is_read = seen.is_read = cached.is_read
                seen.is_inherited = cached.is_inherited
            shared.put_ended = seen.ended
            self._record(key, known, seen)
            if is_read:
                known.is_read = True
            known.last_context = context if values < 2 else b""
        if len(self._seen) > self._seen_max:
            self._evict(now_ms)

    def own_puts(self, key: bytes) -> OwnPuts | None:
        """See `ContextCache.own_puts`. The puts of one thread or task do not overlap."""
        shared = self._shared_contexts
        with shared._lock:
            known = shared._of(key)
            own = self._own(key, known)
            if own is not None and own.is_read and not own.is_inherited:
                return None
            if known.own_puts is None:
                known.own_puts = OwnPuts(shared._lock)
            return known.own_puts

    def record_own_put(self, key: bytes, puts: OwnPuts, sent: bytes, context: bytes) -> None:
        """See `ContextCache.record_own_put`."""
        puts.record(sent, context)
        if (own := self._seen.get(key)) is not None:
            own.is_inherited = True

    def updated(self, key: bytes, context: bytes) -> None:
        """See `ContextCache.updated`."""
        shared = self._shared_contexts
        with shared._lock:
            shared._keys.pop(key, None)
            shared.archive.put(SHARED, key, b"")

    def _evict(self, now_ms: int) -> None:
        """Drop expired entries and the oldest beyond the limit. Archive those that are unique."""
        shared = self._shared_contexts
        with shared._lock:
            held = self._seen.copy()  # a signal handler may call the client meanwhile
            recent = [item for item in held.items() if now_ms - item[1].at_ms < shared.own_ms]
            if len(recent) > shared.limit:
                recent.sort(key=lambda item: item[1].ended)
                self._overflow = shared.archive
                shared.has_overflowed = True
                shared.overflowed[self._caller] = self
            for key, seen in recent[: -shared.limit]:
                known = shared._find(key) if seen.is_read and shared.is_shared else None
                if known and known.latest and known.latest.caller != self._caller:
                    shared.archive.put(self._caller, key, _pack(seen))
            self._seen = dict(recent[-shared.limit :])
        self._seen_max = 2 * max(min(SEEN_MIN, shared.limit), len(self._seen))
