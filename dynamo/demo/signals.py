"""Turn SIGINT, SIGTERM and SIGHUP into exceptions in the main thread, so that cleanup runs.

Signals are ignored during cleanup, because a second Ctrl-C would interrupt it.

While nodes are starting, the first two signals are deferred and only a third raises immediately. An
exception between forking a node and recording its process would leave that node running in a
directory that is being deleted.

Python discards an exception that is raised during a finalizer, so the signal is then sent again.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType, TracebackType
from typing import Any, Self

STOP = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
DEFERRED_MAX = 2  # signals deferred while nodes are starting
RESEND_S = 0.1


class StopSignals:
    """A context manager in which stop signals raise. Call `closing()` when cleanup begins."""

    def __init__(self) -> None:
        self._before: dict[int, Any] = {}
        self._holding = False
        self._noted: list[int] = []
        self._last = 0  # the latest signal
        self._discarded = 0  # a signal that must be sent again
        self._closing = threading.Event()
        self._resender = threading.Thread(target=self._resend, name="dynamo-signals", daemon=True)
        self._unraisable_before = sys.unraisablehook

    def __enter__(self) -> Self:
        if threading.current_thread() is threading.main_thread():
            self._resender.start()
            for number in STOP:
                # Under nohup SIGHUP is ignored, and should stay so.
                if signal.getsignal(number) is not signal.SIG_IGN:
                    self._before[number] = signal.signal(number, self._stop)
            sys.unraisablehook = self._on_unraisable
        return self

    @contextmanager
    def deferred(self) -> Iterator[None]:
        """Defer signals until the end of the block."""
        self._holding = True
        try:
            yield
        finally:
            self._holding = False
        if self._noted:
            _raise(self._noted[0])

    def closing(self) -> None:
        """Ignore all further stop signals."""
        for number in self._before:
            signal.signal(number, signal.SIG_IGN)
        self._closing.set()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.closing()
        if self._resender.is_alive():
            self._resender.join()
        for number, handler in self._before.items():
            signal.signal(number, handler)
        sys.unraisablehook = self._unraisable_before

    def _on_unraisable(self, event: sys.UnraisableHookArgs) -> None:
        if self._last and isinstance(event.exc_value, KeyboardInterrupt | SystemExit):
            # A thread that was started here could send it too early: this hook's errors are lost.
            self._discarded = self._last
        else:
            self._unraisable_before(event)

    def _resend(self) -> None:
        while not self._closing.wait(RESEND_S):
            if number := self._discarded:
                self._discarded = 0
                os.kill(os.getpid(), number)

    def _stop(self, number: int, frame: FrameType | None) -> None:
        self._last = number
        if self._holding and len(self._noted) < DEFERRED_MAX:
            self._noted.append(number)
        else:
            _raise(number)


def _raise(number: int) -> None:
    if number == signal.SIGINT:
        raise KeyboardInterrupt
    raise SystemExit(128 + number)  # the shell's exit code for a signal
