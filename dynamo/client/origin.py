"""Process lifecycle support for clients: forks, interpreter exit and unclosed-client warnings.

A forked child inherits every client but only the forking thread. Locks held by other threads would
stay locked, and the sockets belong to the parent. A fork hook therefore resets the locks and has
each client release the parent's resources. The client reconnects on its first call in the child.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import warnings
from collections.abc import Callable
from typing import Any, ClassVar, Protocol
from weakref import WeakSet


class Inherited(Protocol):
    """An object that must react to a fork."""

    def forked(self) -> None:
        """Release the parent's descriptors in the child. Must not raise."""


_locks: WeakSet[Any] = WeakSet()
_clients: WeakSet[Inherited] = WeakSet()
_kept: list[object] = []


def reset_on_fork(lock: Any) -> Any:
    """Register a lock to be reset in forked children, and return it."""
    _locks.add(lock)
    return lock


def keep(thing: object) -> None:
    """Keep an inherited object alive, because finalizing it would affect the parent.

    For example, an event loop would remove its descriptors from the epoll instance both share.
    """
    _kept.append(thing)


def notify_on_fork(client: Inherited) -> None:
    """Call `client.forked()` in every forked child, without keeping the client alive."""
    _clients.add(client)


def warn_unclosed(client: object, made_at: str) -> None:
    """Warn that a client was dropped without `close`, unless `made_at` is empty."""
    if made_at:
        warnings.warn(
            f"unclosed dynamo client, made at {made_at}",
            ResourceWarning,
            stacklevel=3,
            source=client,
        )


class ForkCounter:
    """Counts the forks that led to this process. Clients check the count on every call.

    Clients also check the process id (asyncio clients only when the loop changes), because uWSGI
    forks without running Python's hooks by default. The id alone is not enough, as ids are reused.
    """

    forks = 0
    pid = os.getpid()
    _noticing: ClassVar[dict[int, threading.RLock]] = {}  # by pid, so never the parent's lock
    # Held while a client moves to a new process or event loop.
    arriving: threading.RLock = reset_on_fork(threading.RLock())

    @classmethod
    def forked(cls) -> None:
        cls.forks += 1
        for lock in list(_locks):
            lock._at_fork_reinit()  # as `threading` and `logging` do with theirs
        for client in list(_clients):
            client.forked()
        cls.pid = os.getpid()

    @classmethod
    def notice(cls) -> None:
        """Detect and handle a fork that bypassed Python's hooks."""
        pid = os.getpid()
        if cls.pid != pid:
            with cls._noticing.setdefault(pid, threading.RLock()):
                if cls.pid != pid:
                    cls.forked()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=ForkCounter.forked)


class _OnRelease:
    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._pid = os.getpid()
        self._exiting = False

    def __call__(self) -> None:
        self._exiting = True

    def __del__(self) -> None:
        # `multiprocessing` may clear the registry in a new child, which is not an exit.
        if self._exiting or self._pid == os.getpid():
            self._function()


def after_atexit(function: Callable[[], None]) -> None:
    """Call `function` at exit, after every `atexit` function, whenever those were registered.

    CPython releases the registered callables once all of them have run, and before it tears down
    any module, so the finalizer of one runs at exactly that point.
    """
    atexit.register(_OnRelease(function))


def creation_line() -> str:
    """file:line of the innermost frame outside this package."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("dynamo"):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"
