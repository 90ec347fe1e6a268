"""The contexts of a thread or task. Its put is based on the first of these that has read the key:

    1. the thread or task itself, including the tasks that have finished for it (see `_inherit`)
    2. its ancestors, nearest first (see `tasks`)
    3. the request that it has outlived
    4. any thread or task of the client

An ancestor's read is only a guess at where a value came from. If the key's latest user is a
descendant of that ancestor, and used it while this task existed, that use counts instead: a
producer may have passed the value through a queue.

The latest entry of each key is stored once, in `SharedContexts`. It is archived for its own caller
too only if another caller uses the key, so a job that reads a million keys needs no copies.
"""

from __future__ import annotations

from collections import OrderedDict
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from dynamo.client.causality.context_cache import (
    AWAITED,
    BORROWED,
    CREATED,
    OWN,
    SHARED,
    CachedContext,
    ContextCache,
    SharedContexts,
    SharedKeyState,
    after_read,
    archived,
    logical_time,
    pack,
)
from dynamo.client.causality.own_puts import OwnPuts

ARCHIVED_CALLERS_MAX = 64  # the finished tasks whose archived reads a task can find

_ended = attrgetter("ended")


class Basis(NamedTuple):
    """The read on which a put is based. `lender` is the thread or task that has it, if any."""

    entry: CachedContext | None = None
    lender: CallerContexts | None = None
    is_forgotten: bool = False


UNREAD, FORGOTTEN = Basis(), Basis(is_forgotten=True)


class CallerContexts(ContextCache):
    """The contexts of one thread or task, which was created at the `logical_time` `created`."""

    __slots__ = (
        "__weakref__",
        "_ancestors",
        "_archived_as",
        "_created",
        "_lineage",
        "_request",
        "_seen",
        "_seen_max",
        "_shared_contexts",
    )

    updates_shared = True

    def __init__(
        self,
        shared: SharedContexts,
        request: ContextCache | None = None,
        created: int | None = None,
    ) -> None:
        self._shared_contexts, self._request = shared, request
        self._caller, self._created = logical_time(), created
        self._ancestors: tuple[CallerContexts, ...] = ()
        self._lineage: tuple[int, ...] = (self._caller,)
        self._seen: dict[bytes, CachedContext] = {}
        self._seen_max = 2 * shared.limit
        self._archived_as: list[int] = []  # the caller numbers of reads that `_seen` has dropped
        self._own_puts = OrderedDict()  # of the callers that have used this one's read

    def set_ancestors(self, ancestors: tuple[CallerContexts, ...]) -> None:
        """Give a task its ancestors, nearest first, before its first call."""
        self._ancestors = ancestors
        self._lineage += tuple([ancestor._caller for ancestor in ancestors])

    def scope(self) -> int:
        """See `ContextCache.scope`."""
        return SHARED

    # --- choosing a read

    def is_unknown(self, key: bytes) -> bool:
        """See `ContextCache.is_unknown`."""
        return self._request is None and self._shared_contexts.is_unknown(key)

    def get(self, key: bytes) -> CachedContext | None:
        """Return the entry on which this caller's next put is based."""
        known = self._shared_contexts._find(key)
        own = self._own(key, known)
        if own is not None and own.source <= AWAITED:
            return own
        basis = self._basis(key, known)
        return basis.entry or own or (None if basis.is_forgotten else known.latest)

    def has_forgotten(self, key: bytes) -> bool:
        """See `ContextCache.has_forgotten`."""
        shared = self._shared_contexts
        return shared.archive.has_evicted and self._basis(key, shared._find(key)).is_forgotten

    def _own(self, key: bytes, known: SharedKeyState) -> CachedContext | None:
        """Return this thread's or task's own latest entry for the key."""
        latest, numbers = known.latest, self._archived_as
        if latest is not None and (latest.caller == self._caller or latest.caller in numbers):
            return latest
        own = self._seen.get(key)
        if own is None and numbers:
            entries = (archived(self._shared_contexts.archive, number, key) for number in numbers)
            own = max(filter(None, entries), key=_ended, default=None)
        return own if own is not None and own.ended > known.updated else None

    def _basis(self, key: bytes, known: SharedKeyState) -> Basis:
        """Find the nearest read. One that may have been evicted is never passed over."""
        archive, latest, child = self._shared_contexts.archive, known.latest, None
        for lender in self, *self._ancestors:
            seen = lender._own(key, known)
            if seen is not None and seen.source == BORROWED:
                seen = None
            if seen is not None or lender._may_have_evicted(key, known):
                if latest is not None and lender._caller in known.lineage:
                    is_concurrent = child is not None and latest.ended > (child._created or 0)
                    if is_concurrent or (seen is not None and seen.source == CREATED):
                        seen = replace(latest, is_read=True, source=CREATED)
                if seen is None:
                    return FORGOTTEN
                return Basis(seen if child is None else replace(seen, source=BORROWED), lender)
            child = lender
        if self._request is not None:
            seen = self._request.copy_of_read(key)
            if seen is not None and seen.ended > known.updated:
                return Basis(seen)
            if self._request.has_forgotten(key):
                return FORGOTTEN
        if latest is not None and known.is_read:
            return Basis(replace(latest, is_read=True, source=BORROWED))
        return FORGOTTEN if archive.was_evicted(SHARED, key) else UNREAD

    def _may_have_evicted(self, key: bytes, known: SharedKeyState) -> bool:
        """Whether the archive may have evicted this caller's read, as its own or as the latest."""
        archive, numbers = self._shared_contexts.archive, self._archived_as
        own = numbers if known.is_read else ()  # each lookup could match by chance
        return bool(numbers) and any(archive.was_evicted(x, key) for x in (SHARED, *own))

    def own_puts(self, key: bytes) -> OwnPuts | None:
        """See `ContextCache.own_puts`. The callers that use one read share their puts."""
        shared = self._shared_contexts
        with shared._lock:
            known = shared._of(key)
            own = self._own(key, known)
            if own is not None and own.source == OWN:
                return None
            entry, lender, _ = self._basis(key, known)
            if entry is None or entry.source == OWN:
                return None
            if lender is None:
                puts = known.own_puts = known.own_puts or OwnPuts(shared._lock)
            else:
                puts = lender._lent_puts(key)
            if own is not None and own.source == BORROWED:  # the read may have overlapped this put
                puts.record(b"", own.context)
            return puts

    def _lent_puts(self, key: bytes) -> OwnPuts:
        shared, by_key = self._shared_contexts, self._own_puts
        puts = by_key[key] = by_key.get(key) or OwnPuts(shared._lock)
        by_key.move_to_end(key)
        if len(by_key) > shared.limit:
            by_key.popitem(last=False)
        return puts

    # --- recording

    def read(self, key: bytes, began: int, context: bytes, values: int = 1) -> None:
        """See `ContextCache.read`."""
        shared = self._shared_contexts
        with shared._lock:
            known = shared._of(key)
            if began > shared.put_ended:
                seen = CachedContext(context, True, False, logical_time())
            else:
                seen = after_read(self._own(key, known), began, context)
            self._record(key, known, seen)
            known.is_read = True
            known.last_context = context if values < 2 else b""
        if len(self._seen) > self._seen_max:
            self._evict()

    def put(self, key: bytes, context: bytes, is_read: bool = False, values: int = 1) -> None:
        """See `ContextCache.put`."""
        shared = self._shared_contexts
        with shared._lock:
            known = shared._of(key)
            seen = CachedContext(context, is_read, True, logical_time())
            if is_read:
                known.is_read = True
            elif known.latest is not None and (cached := self._own(key, known)):
                seen.is_read, seen.source = cached.is_read, cached.source
            else:
                seen.source = BORROWED
            shared.put_ended = seen.ended
            self._record(key, known, seen)
            known.last_context = context if values < 2 else b""
        if len(self._seen) > self._seen_max:
            self._evict()

    def record_own_put(
        self, key: bytes, puts: OwnPuts, sent: bytes, context: bytes, basis: CachedContext
    ) -> None:
        """See `ContextCache.record_own_put`."""
        puts.record(sent, context)
        own = self._seen.get(key)
        if own is not None and own.by_put:
            own.source = basis.source

    def updated(self, key: bytes, context: bytes) -> None:
        """See `ContextCache.updated`. This applies to all threads and tasks."""
        shared = self._shared_contexts
        with shared._lock:
            shared._of(key).forget_reads()
            self._seen.pop(key, None)

    def _record(self, key: bytes, known: SharedKeyState, seen: CachedContext) -> None:
        """Make `seen` the latest, archiving the previous one if its caller has no other copy."""
        last = known.latest
        if last is not None and last.caller != self._caller and last.source != BORROWED:
            shared = self._shared_contexts
            shared.is_shared = True
            other = shared.overflowed.get(last.caller) if shared.has_overflowed else None
            if other is not None and other is not self and key not in other._seen:
                shared.archive.put(last.caller, key, pack(last))
        seen.caller, known.lineage = self._caller, self._lineage
        known.latest = self._seen[key] = seen

    def _evict(self) -> None:
        """Drop the oldest entries beyond the limit. Archive the reads that have no other copy."""
        shared = self._shared_contexts
        with shared._lock:
            # A signal handler may call the client meanwhile.
            entries = sorted(self._seen.copy().items(), key=lambda item: item[1].ended)
            reads = [item for item in entries[: -shared.limit] if item[1].source != BORROWED]
            if reads:
                self._find_archived([])
            for key, seen in reads if shared.is_shared else ():
                latest = shared._find(key).latest
                if latest is not None and latest.caller != self._caller:
                    shared.archive.put(self._caller, key, pack(seen))
            self._seen = dict(entries[-shared.limit :])

    def _find_archived(self, numbers: list[int]) -> None:
        """From now on, look in the archive for this caller's reads, and those of `numbers`."""
        shared = self._shared_contexts
        others = [*self._archived_as[1:], *numbers][-ARCHIVED_CALLERS_MAX:]
        self._archived_as, shared.has_overflowed = [self._caller, *others], True
        shared.overflowed.update(dict.fromkeys([self._caller, *numbers], self))

    # --- finished tasks

    def finish(self, heirs: dict[CallerContexts, bool]) -> None:
        """Pass this task's entries to other tasks. Each maps to whether it has awaited this one."""
        shared, entries = self._shared_contexts, self._seen.copy()
        self._ancestors = ()  # otherwise a task that keeps restarting itself would form a chain
        with shared._lock:
            # An heir becomes the caller of the entries, and so of those that are the latest.
            shared.is_shared |= len(heirs) > 1 or shared.archive.in_use
            for heir, is_awaited in heirs.items():
                if len(heirs) > 1:
                    entries = {key: replace(seen) for key, seen in self._seen.items()}
                heir._inherit(entries, is_awaited, self._created or self._caller)
                if is_awaited and self._archived_as:
                    heir._find_archived(self._archived_as)
                if len(heir._seen) > heir._seen_max:
                    heir._evict()

    def _inherit(self, entries: dict[bytes, CachedContext], is_awaited: bool, created: int) -> None:
        """Count the calls of a finished task as this one's own.

        A task that nothing has awaited may have run in the background, or be awaited only now. Its
        read therefore counts unless this task has a better one. Its put has been shared already.
        """
        source = AWAITED if is_awaited else CREATED
        for key, seen in entries.items():
            if seen.source < source:
                seen.source = source
            elif seen.source == BORROWED and not is_awaited:
                continue
            if (key not in self._seen and not self._archived_as) or self._merge(key, seen, created):
                seen.caller, self._seen[key] = self._caller, seen

    def _merge(self, key: bytes, seen: CachedContext, created: int) -> bool:
        """Return whether a task's entry replaces this task's, and combine their sources.

        It never does if this task has used the key itself since the other was `created`.
        """
        held = self._own(key, self._shared_contexts._find(key))
        if held is None:
            return True
        if held.source < seen.source == CREATED or (held.source == OWN and held.ended > created):
            return False
        newer = max(held, seen, key=_ended)
        newer.source = min(seen.source, max(held.source, AWAITED))
        newer.is_read = held.is_read or seen.is_read
        if newer is seen and self._archived_as:  # the task has archived a copy that is now obsolete
            self._shared_contexts.archive.put(self._caller, key, b"")
        return newer is seen
