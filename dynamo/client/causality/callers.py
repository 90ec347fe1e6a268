"""Who "you" are: whose reads count for whose puts.

    a request      `with dynamo.request():`, and what runs in it: tasks, `asyncio.to_thread`, and
                   threads started with `dynamo.in_request(f)`. See `webrequests` for frameworks
    a session      `kv.with_session(session)`, see `guarantees`
    else           the thread, or the task of asyncio

What a thread or task has seen of a key counts for it alone until it has left the key alone for 30 s
(`memory.ALONE_MS`). Then, and where it has never touched the key, it is what the process has seen
through this client, outside of requests: so a value that one thread has read may be written by
another one, and nothing that came in between is lost.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from types import TracebackType
from typing import Any, NamedTuple, ParamSpec, TypeVar
from weakref import ref

from dynamo.client.causality.memory import Common, Memory, Own
from dynamo.client.origin import freed_in_children

P = ParamSpec("P")
R = TypeVar("R")


class Callers:
    """All who use one client, and what they have seen."""

    __slots__ = ("__weakref__", "_modules", "_tasks", "_threads", "common", "loop")

    def __init__(self) -> None:
        self.common = Common(freed_in_children(threading.RLock()))
        self._threads = threading.local()
        # By the number of the task, which ends before another one can have it.
        self._tasks: dict[int, tuple[ref[Any], Own]] = {}
        self._modules = 0  # there were so many when it was last looked for frameworks
        self.loop: Any = None  # the event loop that all of them are in, where that is so
        _hook()

    def memory(self) -> Memory:
        """That of whoever calls."""
        if UNHOOKED and len(sys.modules) != self._modules:
            self._modules = len(sys.modules)
            _hook()
        here = _current() if FINDERS else _entered.get()
        if here is not None:
            return here.request.memory(self)
        events = sys.modules.get("asyncio.events")  # a program without asyncio does not pay for it
        if events is not None:
            loop = self.loop or events._get_running_loop()  # which is a system call
            task = sys.modules["asyncio"].current_task(loop) if loop is not None else None
            if task is not None:
                return self._of_task(task)
        try:
            own: Own = self._threads.own
        except AttributeError:
            own = self._threads.own = Own(self.common)
        return own

    def _of_task(self, task: Any) -> Own:
        number, tasks = id(task), self._tasks
        held = tasks.get(number)
        if held is None:
            held = tasks[number] = ref(task, lambda _: tasks.pop(number, None)), Own(self.common)
        return held[1]


# --- requests -------------------------------------------------------------------------------------


class request:  # noqa: N801 - used as a statement
    """One request, job or page: what it reads and writes counts for itself alone.

        with dynamo.request():
            cart = kv.get("cart:7", [])
            kv["cart:7"] = [*cart, "tea"]

    Tasks and `asyncio.to_thread` inside it belong to it, and threads by `dynamo.in_request`. It may
    be entered again, to go on. Web frameworks: `dynamo.per_request`.
    """

    __slots__ = ("_lock", "_memories")

    _is_implicit = False  # whether a framework hook created it

    def __init__(self) -> None:
        self._memories: dict[Callers, Memory] = {}
        self._lock = freed_in_children(threading.RLock())

    def memory(self, callers: Callers) -> Memory:
        """What it has seen through one client."""
        memory = self._memories.get(callers)
        if memory is None:
            with self._lock:
                memory = self._memories.setdefault(
                    callers, Memory(lock=self._lock, archive=callers.common.archive)
                )
        return memory

    def __enter__(self) -> request:
        _entered.set(Entered(self, _entered.get()))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        leave()


class Entered(NamedTuple):
    """A request that this context is in, and the one around it."""

    request: request
    outer: Entered | None


_entered: ContextVar[Entered | None] = ContextVar("dynamo_request", default=None)


def entered() -> Entered | None:
    """The request that runs here."""
    return _entered.get()


def _current() -> Entered | None:
    """Like `entered`, but also find a request that its framework has not signalled yet."""
    here = _entered.get()
    if here is None or here.request._is_implicit:
        for find in FINDERS:
            found = find()
            if found is not None:
                return Entered(found, None)
    return here


def leave() -> None:
    """Go back to what was around the request that runs here."""
    inner = _entered.get()
    if inner is not None:
        _entered.set(inner.outer)


def in_request(function: Callable[P, R]) -> Callable[P, R]:
    """`function` as a part of the request that runs now, for a thread that is about to begin.

        pool.submit(dynamo.in_request(load), "cart:7")

    Outside of a request it changes nothing.
    """
    here = _current()

    @wraps(function)
    def run(*args: P.args, **named: P.kwargs) -> R:
        outer = _entered.get()
        _entered.set(here)
        try:
            return function(*args, **named)
        finally:
            _entered.set(outer)

    return function if here is None else run


# --- frameworks that tell when a request begins ---------------------------------------------------

UNHOOKED = ["flask", "django.core.signals"]  # modules that have not been met yet
FINDERS: list[Callable[[], request | None]] = []  # each returns a framework's current request
_hooking = freed_in_children(threading.RLock())


def _hook() -> None:
    """Hear of requests from here on: when a client is made, and until all modules were met."""
    for name in UNHOOKED:
        if name in sys.modules:
            break
    else:
        return
    from dynamo.client.causality import webrequests

    with _hooking:
        UNHOOKED[:] = [name for name in UNHOOKED if not webrequests.hook(name)]
    webrequests.join()
