"""Identifies the caller, whose earlier reads decide what a put replaces.

a session      `kv.with_session(session)`; see `guarantees`
a request      `with dynamo.request():`; see `scopes`, and `frameworks` for web requests
otherwise      the thread or greenlet, or the task and the tasks that it awaits; see `threads`
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from functools import wraps
from typing import Any

from dynamo.client.causality.context_cache import ContextCache, SharedContexts
from dynamo.client.causality.frameworks import REQUEST_LOOKUPS, UNHOOKED, current, hook
from dynamo.client.causality.scopes import Entered, innermost
from dynamo.client.causality.tasks import record_task_creation
from dynamo.client.causality.threads import ThreadsAndTasks
from dynamo.client.origin import reset_on_fork


class Callers(ThreadsAndTasks):
    """The requests, threads and tasks that use one client, and their contexts."""

    __slots__ = ("_modules", "cached_get")

    def __init__(self) -> None:
        super().__init__(SharedContexts(reset_on_fork(threading.RLock())))
        self._modules = 0  # len(sys.modules) at the last check for frameworks
        # With `cache=True`: `ReadCache.get`, which serves a get and records its context.
        self.cached_get: Callable[[Any, Any, Any, bool], tuple[Any] | None] | None = None
        hook()
        record_task_creation()

    def current_cache(self) -> ContextCache:
        """Return the context cache of the current request, task or thread."""
        if UNHOOKED and (modules := len(sys.modules)) != self._modules and hook():
            self._modules = modules
        inner = current() if REQUEST_LOOKUPS else innermost.get()
        return self.own_cache() if inner is None else inner.cache(self.shared)


def in_request[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Bind `function` to the current request, so that it can run in another thread.

        pool.submit(dynamo.in_request(load), "cart:7")

    Outside a request, the function is returned unchanged.
    """
    inner = current()
    if inner is None:
        return function

    @wraps(function)
    def run(*args: P.args, **named: P.kwargs) -> R:
        outer = innermost.get()
        innermost.set(Entered(inner.request, inner.activation))
        try:
            return function(*args, **named)
        finally:
            innermost.set(outer)

    return run
