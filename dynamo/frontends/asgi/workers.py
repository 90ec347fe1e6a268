"""Serve one listening socket from several processes.

uvicorn's own supervisor cannot take a TCP socket that is already open, and its workers outlive a
parent that is killed.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from socket import socket

from dynamo.frontends.asgi.serving import SHUTDOWN_S, STOP_SIGNALS, ServerError
from dynamo.osutil import log_queue

CHECK_S = 0.2
RESTART_S = 1.0  # the least time between two starts of the same worker
FAILED_STARTS_MAX = 5  # consecutive exits within `STABLE_S` of starting
STABLE_S = 10.0

Serve = Callable[[socket], None]
log = logging.getLogger("dynamo.web")


def run_workers(serves: Sequence[Serve], listener: socket, others: Iterable[socket] = ()) -> None:
    """Run each `serve(listener)` in a process until SIGINT or SIGTERM, restarting any that exit.

    `serves` must be picklable. They may contain `others`, further listening sockets. A single
    worker runs in this process.
    """
    if len(serves) == 1:
        serves[0](listener)
        return
    signals: list[int] = []
    previous = {n: signal.signal(n, lambda n, _: signals.append(n)) for n in STOP_SIGNALS}
    workers = [_Worker(serve, listener) for serve in serves]
    try:
        while not signals:
            for worker in workers:
                worker.keep_running()
            time.sleep(CHECK_S)
    finally:
        for listening in (listener, *others):
            listening.close()
        _stop([worker.process for worker in workers if worker.process is not None])
        for number, handler in previous.items():
            signal.signal(number, handler)


class _Worker:
    def __init__(self, serve: Serve, listener: socket) -> None:
        self.process: BaseProcess | None = None
        self._arguments = serve, listener
        self._started = self._failed_starts = 0.0

    def keep_running(self) -> None:
        if self.process is not None:
            age_s, code = time.monotonic() - self._started, self.process.exitcode
            if code is None or age_s < RESTART_S:
                return
            self._failed_starts = self._failed_starts + 1 if code > 0 and age_s < STABLE_S else 0
            if self._failed_starts >= FAILED_STARTS_MAX:
                raise ServerError("a worker keeps failing at startup; see its errors above")
            log.warning("worker %s exited with status %s; restarting it", self.process.pid, code)
        process = multiprocessing.get_context("spawn").Process(target=_work, args=self._arguments)
        process.start()
        self.process, self._started = process, time.monotonic()


def _stop(processes: list[BaseProcess]) -> None:
    for process in processes:
        process.terminate()
    until = time.monotonic() + 2 * SHUTDOWN_S
    for process in processes:
        process.join(max(0.0, until - time.monotonic()))
        process.kill()
        process.join()


def _work(serve: Serve, listener: socket) -> None:
    os.setpgid(0, 0)  # Ctrl-C reaches only the parent, which stops each worker once
    log_queue.install()
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    serve(listener)


def _exit_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None, "this runs in a worker"
    wait([parent.sentinel])
    os.kill(os.getpid(), signal.SIGTERM)
