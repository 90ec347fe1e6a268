"""`dynamo.request`: a block of code whose writes are based only on its own reads.

The current request is a context variable, and copies of a context outlive the block: in a task, in
a pool thread on free-threaded Python, and in the later requests of a connection. All copies
therefore refer to one `Activation`, which records that the request has ended.
"""

from __future__ import annotations

import threading
from contextvars import ContextVar
from dataclasses import dataclass, field
from types import TracebackType

from dynamo.client.causality.context_cache import ContextCache, SharedContexts
from dynamo.client.causality.threads import ThreadsAndTasks
from dynamo.client.origin import reset_on_fork


class request:  # noqa: N801 - used as a statement
    """A scope for one web request or job, whose writes are based only on its own reads.

        with dynamo.request():
            cart = kv.get("cart:7", [])
            kv["cart:7"] = [*cart, "tea"]

    Tasks and `asyncio.to_thread` calls inherit the scope; other threads need `dynamo.in_request`.
    Those that outlive the block each keep their own copy of its reads. Enter the same object again
    to resume it. For web frameworks, see `dynamo.per_request`.
    """

    __slots__ = ("_activation", "_caches", "_lock")

    def __init__(self) -> None:
        self._caches: dict[SharedContexts, ContextCache] = {}
        self._lock = reset_on_fork(threading.RLock())
        self._activation = Activation()  # the latest

    def _cache(self, shared: SharedContexts) -> ContextCache:
        """Return this request's context cache for one client."""
        contexts = self._caches.get(shared)
        if contexts is None:
            with self._lock:
                contexts = self._caches.setdefault(
                    shared, ContextCache(shared.limit, self._lock, shared.archive)
                )
        return contexts

    def __enter__(self) -> request:
        enter(self)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        leave_own(self, kind is GeneratorExit)


@dataclass(slots=True, eq=False)
class Activation:
    """The time from the start of a request, or its resumption, until its last block is left."""

    holders: set[object] = field(default_factory=set)
    has_ended: bool = False
    successors: dict[SharedContexts, ThreadsAndTasks] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class Entered:
    """A block of a request, and the block that encloses it."""

    request: request
    activation: Activation
    outer: Entered | None = None
    is_implicit: bool = False  # a framework hook has entered it

    def cache(self, shared: SharedContexts) -> ContextCache:
        """Return the request's cache or, once it has ended, that of the current thread or task."""
        contexts, activation = self.request._cache(shared), self.activation
        if not activation.has_ended:
            return contexts
        if shared not in activation.successors:
            activation.successors.setdefault(shared, ThreadsAndTasks(shared, contexts))
        return activation.successors[shared].own_cache()


innermost: ContextVar[Entered | None] = ContextVar("dynamo_request", default=None)


def entered() -> Entered | None:
    """Return the innermost block, unless its request has ended."""
    inner = innermost.get()
    return None if inner is None or inner.activation.has_ended else inner


def enter(scope: request, is_implicit: bool = False) -> None:
    """Begin a block of a request."""
    inner = Entered(scope, scope._activation, innermost.get(), is_implicit)
    inner.activation = hold(scope, inner)
    innermost.set(inner)


def leave() -> None:
    """End the innermost block, and restore the enclosing one."""
    inner = innermost.get()
    if inner is not None:
        innermost.set(inner.outer)
        inner.outer = None  # otherwise the requests of one connection could form a growing chain
        release(inner.request, inner)


def leave_own(scope: request, is_abandoned: bool) -> None:
    """End this request's block, and those that unfinished generators have left inside it.

    It may be in another context: FastAPI runs each half of a dependency in its own copy, and the
    garbage collector closes an abandoned generator or coroutine in any request.
    """
    inner, depth = innermost.get(), 1
    while inner is not None and inner.request is not scope:
        inner, depth = None if is_abandoned else inner.outer, depth + 1
    for _ in range(depth if inner else 0):
        leave()


def hold(scope: request, holder: object) -> Activation:
    """Keep a request from ending until `release` is called with the same holder."""
    with scope._lock:
        if scope._activation.has_ended:
            scope._activation = Activation()
        scope._activation.holders.add(holder)
        return scope._activation


def release(scope: request, holder: object) -> None:
    """Undo `hold`, and end the request if nothing else holds it."""
    with scope._lock:
        activation = scope._activation
        if holder in activation.holders:
            activation.holders.remove(holder)
            activation.has_ended = not activation.holders
