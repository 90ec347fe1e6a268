"""A model of what one client's puts may replace, with no caches and no limits (I35).

It follows `developing/conflicts.md`, and learns only from the responses to each caller:

    the caller has not read the key    a plain put
    the caller has read it             the context of its last read, or of its own write since
    the option `plain_writes`          a plain put, except in a session

A caller is a request, a session or a thread. A thread that has not read a key continues from the
client's latest use of it in any thread. The oracle then checks that the ring replaces what that
context covers. The simulator has no asyncio tasks; `tests/shared_keys` has a model of those.

Puts can overlap in a request, in a session, and among the threads that have not read the key
themselves. A later put of that group joins their contexts to its own, and no other put does. An
`add` counts as such a put.
"""

from __future__ import annotations

from collections.abc import Hashable
from itertools import count
from typing import NamedTuple

from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.values.context import peek, split
from dynamo.core.values.crdt import covers


class Identity(NamedTuple):
    """A caller. All threads of a client have the same `scope`, and other callers have their own."""

    number: int
    scope: Hashable


THREADS = "threads"


class Basis(NamedTuple):
    """A caller's last use of a key. A field has several values where the manual permits each."""

    contexts: tuple[bytes, ...] = ()
    is_read: tuple[bool, ...] = (False,)
    is_write: bool = False
    ended: int = 0  # from `ReadModel.now`
    is_own_read: tuple[bool, ...] = (False,)  # rather than the read of another thread


class OverlappingPuts(NamedTuple):
    """The contexts of one group's acknowledged puts of a key."""

    joinable: set[bytes]
    due: list[bytes]  # of those that the next put must replace


class ReadModel:
    """The reads and writes of one client's callers."""

    def __init__(self, has_small_caches: bool) -> None:
        self.now = count(1).__next__  # orders the events of one millisecond
        self.has_evicted = False  # reads have exceeded `max_context_bytes`
        self.lost_keys: set[bytes] = set()  # for which a put found no trace of an evicted read
        self.partial = {b""}  # contexts that only fallback nodes have returned
        self._has_small_caches = has_small_caches  # so that keys which were only written drop out
        self._uses: dict[Hashable, dict[bytes, dict[int, Basis]]] = {}  # latest caller last
        self._read_keys: set[tuple[Hashable, bytes]] = set()  # by any caller of a scope
        self._overlapping: dict[tuple[Hashable, bytes], OverlappingPuts] = {}

    def _puts_of(self, caller: Identity, key: bytes) -> OverlappingPuts:
        return self._overlapping.setdefault((caller.scope, key), OverlappingPuts(set(), []))

    def _callers_of(self, caller: Identity, key: bytes) -> dict[int, Basis]:
        return self._uses.setdefault(caller.scope, {}).setdefault(key, {})

    def _record(self, caller: Identity, key: bytes, basis: Basis) -> None:
        uses = self._callers_of(caller, key)
        uses.pop(caller.number, None)
        uses[caller.number] = basis
        if True in basis.is_read:
            self._read_keys.add((caller.scope, key))

    def read(self, caller: Identity, get: Op, began: int, context: bytes, is_purged: bool) -> None:
        """Record a read. One that began before the caller's last write ended does not follow it.

        `is_purged` means that a session may have found that write purged.
        """
        own = self._callers_of(caller, get.key).get(caller.number)
        if own is None or not own.is_write or began > own.ended:
            basis = Basis((context,), (True,), False, self.now())
        elif is_purged or self._has_small_caches:
            basis = own._replace(contexts=(*own.contexts, context), is_read=(True,))
        else:
            basis = own._replace(is_read=(True,))
        self._record(caller, get.key, basis._replace(is_own_read=(True,)))

    def written(
        self, caller: Identity, put: Op, is_based: bool, automatic: Op | None = None
    ) -> None:
        """Record an acknowledged put. `is_based` means that it had a context from a read.

        `automatic` is the first request of its call, if the client has chosen that context.
        """
        response: m.PutOk = put.response
        context = response.own or put.context if response.values else response.context
        if response.stand_ins:
            self.partial.add(context)
        if response.overwritten or (response.values and not is_based):
            return  # no context covers both this put and what the caller read before
        own = self._callers_of(caller, put.key).get(caller.number, Basis())
        is_read = (True,) if is_based else own.is_read
        if not is_based and True in is_read and self.has_evicted:
            is_read = (True, False)
        is_own_read = self._is_own_read(caller, put.key)
        if automatic is not None:
            self._record_overlapping(caller, automatic, context, is_own_read)
        elif is_based:
            is_own_read = (True,)
        basis = Basis((context,), is_read, True, self.now(), is_own_read)
        self._record(caller, put.key, basis)

    def _is_own_read(self, caller: Identity, key: bytes) -> tuple[bool, ...]:
        """Whether the caller is a thread whose own read of the key counts, so it joins nothing."""
        own = self._callers_of(caller, key).get(caller.number)
        if own is None or caller.scope != THREADS:
            return (False,)
        if True in own.is_own_read and self.has_evicted:
            return (True, False)
        return own.is_own_read

    def _record_overlapping(
        self, caller: Identity, first: Op, context: bytes, is_own_read: tuple[bool, ...]
    ) -> None:
        if False not in is_own_read:
            return
        puts = self._puts_of(caller, first.key)
        puts.joinable.add(context)
        puts.due[:] = _not_covered(_not_covered(puts.due, first.context), context)
        if True not in is_own_read and not self._has_small_caches:
            puts.due.append(context)

    def updated(self, caller: Identity, key: bytes) -> None:
        """Record a CRDT update, after which earlier reads of the key do not count."""
        self._callers_of(caller, key).clear()
        self._read_keys.discard((caller.scope, key))
        self._overlapping.pop((caller.scope, key), None)

    def restore(self, session: Identity, restored: Identity) -> None:
        """Record that a session was restored from its token, which has the contexts of reads."""
        for key, uses in self._uses.get(session.scope, {}).items():
            for basis in uses.values():
                if True in basis.is_read:
                    self._record(restored, key, basis._replace(is_write=False))

    def _bases(self, caller: Identity, key: bytes) -> list[Basis]:
        """Return the uses on which the caller's next put may be based."""
        uses = self._callers_of(caller, key)
        own = uses.get(caller.number, Basis())
        bases, is_lost = [own], key in self.lost_keys
        if caller.scope == THREADS and uses and (False in own.is_own_read or is_lost):
            *_, latest = uses.values()
            shared = latest._replace(is_read=((caller.scope, key) in self._read_keys,))
            bases = [own, shared] if own.contexts and self.has_evicted else [shared]
        return [*bases, Basis()] if is_lost else bases

    def fault(self, caller: Identity, put: Op, ignores_reads: bool = False) -> str:
        """Return what is wrong with the first request of a put without `context=`, or ""."""
        if ignores_reads:
            is_plain = put.mode == m.AUTO and m.is_plain_overwrite(put.flags)
            return "" if is_plain else "depends on a read, despite plain_writes"
        bases = self._bases(caller, put.key)
        contexts = [context for basis in bases for context in basis.contexts]
        if put.mode != m.AUTO:
            first = split(put.context)[0]
            if any(True in basis.is_read and first in basis.contexts for basis in bases):
                return self._joining_fault(caller, put)
            if any(True in basis.is_read for basis in bases):
                return "is based on something other than its caller's last read or write"
            return "is based on a read, but its caller has not read the key"
        if not m.is_plain_overwrite(put.flags):  # it raises ContextLost if it finds a newer value
            is_valid = self.has_evicted and put.context in (b"", *contexts)
            return "" if is_valid else "treats its caller's read as evicted"
        if any(False in basis.is_read for basis in bases):
            return ""
        if put.flags & m.DELETE and not self.partial.isdisjoint(contexts):
            return ""
        return "overwrites the current value, although its caller has read the key"

    def _joining_fault(self, caller: Identity, put: Op) -> str:
        _, *joined = split(put.context)
        puts, is_own_read = self._puts_of(caller, put.key), self._is_own_read(caller, put.key)
        own, due = self._callers_of(caller, put.key).get(caller.number), puts.due
        if own is not None and caller.scope == THREADS and False in is_own_read:
            puts.joinable.update(own.contexts)  # the other thread's read may have overlapped them
            due = due if self._has_small_caches else [*due, *own.contexts]
        if joined and False not in is_own_read:
            return "replaces the puts of other threads, although its own has read the key"
        if not puts.joinable.issuperset(joined):
            return "joins a context that is not from an overlapping put"
        if True not in is_own_read and _not_covered(due, put.context):
            return "leaves an acknowledged put that it must replace"
        return ""


def _not_covered(contexts: list[bytes], by: bytes) -> list[bytes]:
    return [context for context in contexts if not covers(peek(by), peek(context))]
