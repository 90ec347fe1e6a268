"""Where a client comes from: which line made it, and whether this process is a fork since.

A forked child has a copy of all clients, and only the thread that forked. So a lock that another
thread held would stay locked for ever, and sockets are the parent's. In the child, before anything
else runs there, locks are freed, and each client lets go of what is not its own; it begins anew
with its first call.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import threading
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar, Protocol
from weakref import WeakSet

log = logging.getLogger("dynamo.client")


class Inherited(Protocol):
    """What a child has a copy of."""

    def forked(self) -> None:
        """In the child: let go of the parent's descriptors. May not raise."""


_locks: WeakSet[Any] = WeakSet()
_clients: WeakSet[Inherited] = WeakSet()
_kept: list[object] = []


def freed_in_children(lock: Any) -> Any:
    """A `threading.Lock` that a forked child finds free, whoever held it in the parent."""
    _locks.add(lock)
    return lock


def keep(thing: object) -> None:
    """In a child: never finalize what would reach into the parent.

    An event loop closes itself, and takes its descriptors out of an epoll that both share.
    """
    _kept.append(thing)


def told_of_forks(client: Inherited) -> None:
    """Have `client.forked()` called in each child, as long as there is the client."""
    _clients.add(client)


def warn_unclosed(client: object, made_at: str) -> None:
    """Say where a client was made that is dropped without `close`, if that was written down."""
    if made_at:
        warnings.warn(
            f"unclosed dynamo client, made at {made_at}",
            ResourceWarning,
            stacklevel=3,
            source=client,
        )


class Lineage:
    """Counts the forks between the first process and this one; clients compare, once per call.

    They ask for the process id, too, an asyncio client where the event loop is another one: uWSGI
    forks without Python's hooks, unless told otherwise. Alone it would not do, as ids come again.
    """

    forks = 0
    pid = os.getpid()
    _noticing: ClassVar[dict[int, threading.RLock]] = {}  # by process, so none is the parent's
    # Held by the thread that begins a client anew, the first that uses it in a child.
    arriving: threading.RLock = freed_in_children(threading.RLock())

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
        """Catch up on a fork of which Python has not told."""
        pid = os.getpid()
        if cls.pid != pid:
            with cls._noticing.setdefault(pid, threading.RLock()):
                if cls.pid != pid:
                    cls.forked()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=Lineage.forked)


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


def unseen(summary: str) -> Callable[[], None]:
    """Logs failures that nobody has looked at, with the line whose call returned them."""
    return partial(_log_unseen, summary, creation_line())


def _log_unseen(summary: str, line: str) -> None:
    log.error(
        "%s (returned at %s, and nobody looked: see .failed, or call .check())", summary, line
    )
