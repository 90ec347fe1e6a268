"""Restarts the crashed nodes of a ring that has a path.

Every process that uses the ring runs a supervisor thread, because any of them may be the last one
left. A node has crashed if its run file exists and its pid file is not locked. Restarts happen
under the ring's lock, so only one process performs each.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from weakref import WeakMethod

from dynamo.embedded.processes import has_crashed
from dynamo.embedded.sharing import members

log = logging.getLogger("dynamo.local")

CHECK_S = 0.25
BACKOFF_S_MIN, BACKOFF_S_MAX = 0.5, 30.0
STABLE_S = 60.0  # a node that stays up this long resets its backoff


class Backoff:
    """Spaces out the restarts of one node. The first restart is immediate."""

    def __init__(self) -> None:
        self.delay = 0.0
        self.due = 0.0

    def attempted(self, now: float) -> None:
        """Record a restart, successful or not, and double the delay before the next one."""
        if now > self.due + STABLE_S:
            self.delay = 0.0
        self.delay = min(max(2 * self.delay, BACKOFF_S_MIN), BACKOFF_S_MAX)
        self.due = now + self.delay


class Supervisor:
    """Watches the ring at `path` without keeping the owner of the method `restart` alive."""

    def __init__(self, path: Path, restart: Callable[[str], None]) -> None:
        self._path = path
        self._restart = WeakMethod(restart)
        self._backoffs: dict[str, Backoff] = {}
        self._pid = 0  # the process in which the thread is running
        self._wake = threading.Event()
        self.stopped = False

    def start(self) -> None:
        """Start the thread, unless it is already running in this process."""
        if self.stopped or self._pid == os.getpid() or _is_uwsgi_master():
            return
        self._pid, self._wake = os.getpid(), threading.Event()
        with suppress(RuntimeError):  # no thread can start during interpreter shutdown
            threading.Thread(target=self._run, name="dynamo supervisor", daemon=True).start()

    def stop(self) -> None:
        """Begin no further restarts."""
        self.stopped = True
        if self._pid == os.getpid():
            self._wake.set()

    def _run(self) -> None:
        while not self._wake.wait(CHECK_S):
            for name in members(self._path):
                self._check(name, self._backoffs.setdefault(name, Backoff()))

    def _check(self, name: str, backoff: Backoff) -> None:
        try:
            if time.monotonic() < backoff.due or not has_crashed(self._path / name):
                return
            if (restart := self._restart()) is not None:
                restart(name)
        except Exception as error:
            if not self.stopped:
                log.error("could not restart node %s, and will retry: %s", name, error)
        backoff.attempted(time.monotonic())


def _is_uwsgi_master() -> bool:
    """The master forks without taking the GIL, so a thread there could deadlock a new worker."""
    worker_id = getattr(sys.modules.get("uwsgi"), "worker_id", None)
    return worker_id is not None and worker_id() == 0
