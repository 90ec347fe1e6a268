"""Identifies the caller, whose earlier reads decide what a put replaces.

    a session      `kv.with_session(session)`; see `guarantees`
    a request      `with dynamo.request():`, including its tasks, `asyncio.to_thread`, and threads
                   started with `dynamo.in_request(f)`; see `webrequests` for frameworks
    otherwise      the current asyncio task, greenlet or thread

A thread or task uses its own context for a key until it has not used the key for 30 s
(`context_cache.ALONE_MS`). After that, or if it never used the key, it uses the latest context that
this client has seen outside requests. One thread can therefore write back a value that another
thread read without overwriting newer writes.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import wraps
from traceback import walk_stack
from types import TracebackType
from typing import Any
from weakref import ref

import msgspec

from dynamo.client.causality.context_cache import CallerContexts, ContextCache, SharedContexts
from dynamo.client.origin import reset_on_fork


class Callers:
    """The threads and tasks that use one client, and their contexts."""

    __slots__ = ("__weakref__", "_modules", "_tasks", "_threads", "cached_get", "loop", "shared")

    def __init__(self) -> None:
        self.shared = SharedContexts(reset_on_fork(threading.RLock()))
        self._threads = threading.local()
        # Keyed by the id of a task or greenlet. An entry is removed before its id can be reused.
        self._tasks: dict[int, tuple[ref[Any], CallerContexts]] = {}
        self._modules = 0  # len(sys.modules) at the last check for frameworks
        self.loop: Any = None  # the event loop, if all callers share one
        # With `cache=True`: `ReadCache.get`, which serves a get and records its context.
        self.cached_get: Callable[[Any, Any, Any, bool], tuple[Any] | None] | None = None
        _hook()

    def current_cache(self) -> ContextCache:
        """Return the context cache of the current request, task or thread."""
        if UNHOOKED and (modules := len(sys.modules)) != self._modules and _hook():
            self._modules = modules
        active = _current() if REQUEST_LOOKUPS else _entered.get()
        if active is not None:
            return active.request.memory(self)
        greenlet = current_greenlet() if "greenlet" in sys.modules else None
        loop = self.loop
        if loop is None and (events := sys.modules.get("asyncio.events")) is not None:
            try:  # noqa: SIM105 - `suppress` is too slow for every call
                loop = events._get_running_loop()  # a system call, so avoid it
            except AttributeError:  # another thread is importing asyncio, so no loop runs yet
                pass
        # asyncio is not imported if it is unused.
        if loop is not None and (asyncio := sys.modules.get("asyncio")) is not None:
            task = asyncio.current_task(loop)
            if task is not None and (greenlet is None or _is_on_stack(task)):
                held = self._tasks.get(id(task))
                return self._add_task(task) if held is None else held[1]
        if greenlet is not None:
            held = self._tasks.get(id(greenlet))
            return self._add_task(greenlet) if held is None else held[1]
        try:
            own: CallerContexts = self._threads.own
        except AttributeError:
            own = self._threads.own = CallerContexts(self.shared)
        return own

    def _add_task(self, task: Any) -> CallerContexts:
        number, tasks, contexts = id(task), self._tasks, CallerContexts(self.shared)
        tasks[number] = ref(task, lambda _: tasks.pop(number, None)), contexts
        return contexts


def current_greenlet() -> object:
    """The running greenlet of gevent or eventlet, or None for a thread's main code.

    `threading.local` does not separate greenlets if it was created before the monkey patching.
    """
    getcurrent = getattr(sys.modules.get("greenlet"), "getcurrent", None)
    greenlet = getcurrent and getcurrent()
    return None if greenlet is None or greenlet.parent is None else greenlet


def _is_on_stack(task: Any) -> bool:
    """Whether a task runs in this greenlet. In eventlet's asyncio hub, one task runs them all."""
    frame = getattr(task.get_coro(), "cr_frame", None)
    return any(each is frame for each, _ in walk_stack(sys._getframe()))


# --- requests -------------------------------------------------------------------------------------


class request:  # noqa: N801 - used as a statement
    """A scope for one web request or job, whose writes are based only on its own reads.

        with dynamo.request():
            cart = kv.get("cart:7", [])
            kv["cart:7"] = [*cart, "tea"]

    Tasks and `asyncio.to_thread` calls inherit the scope; other threads need `dynamo.in_request`.
    Enter the same object again to resume it. For web frameworks, see `dynamo.per_request`.
    """

    __slots__ = ("_caches", "_lock")

    _is_implicit = False  # whether a framework hook created it

    def __init__(self) -> None:
        self._caches: dict[Callers, ContextCache] = {}
        self._lock = reset_on_fork(threading.RLock())

    def memory(self, callers: Callers) -> ContextCache:
        """Return this request's context cache for one client."""
        contexts = self._caches.get(callers)
        if contexts is None:
            shared = callers.shared
            with self._lock:
                contexts = self._caches.setdefault(
                    callers, ContextCache(shared.limit, self._lock, shared.archive)
                )
        return contexts

    def __enter__(self) -> request:
        _entered.set(Entered(self, _entered.get()))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        # The garbage collector may close an abandoned generator or coroutine in another request.
        if kind is not GeneratorExit or ((inner := _entered.get()) and inner.request is self):
            leave()


class Entered(msgspec.Struct, frozen=True):
    """An active request and the request that encloses it."""

    request: request
    outer: Entered | None


_entered: ContextVar[Entered | None] = ContextVar("dynamo_request", default=None)


def entered() -> Entered | None:
    """Return the innermost request that has been entered, if any."""
    return _entered.get()


def _current() -> Entered | None:
    """Like `entered`, but also find a request that its framework has not signalled yet."""
    active = _entered.get()
    if active is None or active.request._is_implicit:
        for find in REQUEST_LOOKUPS:
            scope = find()
            if scope is not None:
                return Entered(scope, None)
    return active


def leave() -> None:
    """Leave the current request and restore the enclosing one."""
    inner = _entered.get()
    if inner is not None:
        _entered.set(inner.outer)


def in_request[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Bind `function` to the current request, so that it can run in another thread.

        pool.submit(dynamo.in_request(load), "cart:7")

    Outside a request, the function is returned unchanged.
    """
    active = _current()

    @wraps(function)
    def run(*args: P.args, **named: P.kwargs) -> R:
        outer = _entered.get()
        _entered.set(active)
        try:
            return function(*args, **named)
        finally:
            _entered.set(outer)

    return function if active is None else run


# --- frameworks with request signals

UNHOOKED = ["flask", "django.core.signals"]  # modules not imported yet
# Each returns a framework's current request.
REQUEST_LOOKUPS: list[Callable[[], request | None]] = []
_SCOPE = "_dynamo_request"
_hooking = reset_on_fork(threading.RLock())


def _hook() -> bool:
    """Subscribe to the signals of imported frameworks. False while one is still being imported."""
    if not any(map(sys.modules.get, UNHOOKED)):
        return True
    with _hooking:
        UNHOOKED[:] = [name for name in UNHOOKED if not subscribe(name)]
    join_request()
    return not any(map(sys.modules.get, UNHOOKED))


class _Signalled(request):
    """A scope created for a framework. If it is never ended, the next request replaces it."""

    __slots__ = ()

    _is_implicit = True


def _flask_request() -> request | None:
    """The scope of the current Flask request, created on first use.

    It is stored on Flask's request object because the signals do not span the whole request:
    `open_session` and URL converters run before them, and a streamed body runs after them.
    """
    flask: Any = sys.modules.get("flask")
    is_inside = getattr(flask, "has_request_context", None)
    if is_inside is None or not is_inside():
        return None
    attributes = vars(flask.request._get_current_object())
    scope: request = attributes.get(_SCOPE) or attributes.setdefault(_SCOPE, _Signalled())
    return scope


def _begin(*_: Any, **__: Any) -> None:
    active = entered()
    if active is not None:
        if type(active.request) is not _Signalled:
            return  # already inside `per_request` or an explicit scope
        leave()
    (_flask_request() or _Signalled()).__enter__()


def _end(*_: Any, **__: Any) -> None:
    active = entered()
    if active is not None and type(active.request) is _Signalled:
        leave()


def subscribe(name: str) -> bool:
    """Subscribe to a framework's request signals. Returns False until it is fully imported."""
    module: Any = sys.modules.get(name)
    ends = "request_tearing_down" if name == "flask" else "request_finished"
    if not hasattr(module, "request_started") or not hasattr(module, ends):
        return False
    if name == "flask":
        REQUEST_LOOKUPS.append(_flask_request)
    with suppress(RuntimeError):  # an old Flask without signals
        module.request_started.connect(_begin, weak=False)
        getattr(module, ends).connect(_end, weak=False)
    return True


def join_request() -> None:
    """Enter the current request if it started before the signals were connected."""
    if entered() is None and _flask_request() is not None:
        _begin()
