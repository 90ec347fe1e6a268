"""Turns stop signals, and the end of stdin, into events that a poll can wait for."""

from __future__ import annotations

import os
import select
import signal
import threading
from contextlib import suppress
from types import FrameType

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


def catch_signals() -> int:
    """Return a descriptor that becomes readable on the first stop signal.

    A flag would be noticed a poll late if it were set between its test and the poll.
    """
    reader, writer = os.pipe()
    os.set_blocking(reader, False)
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    for number in STOP_SIGNALS:
        signal.signal(number, _ignore_signal)
    return reader


def _ignore_signal(number: int, frame: FrameType | None) -> None:
    """Do nothing: the signal is reported through the wakeup pipe."""


def watch_stdin() -> int:
    """Return a descriptor that is at its end, and therefore readable, once stdin is.

    Stdin may be a named pipe. On macOS, `select` reports the end of one, but `poll` does not.
    """
    reader, writer = os.pipe()
    os.set_blocking(reader, False)
    threading.Thread(target=_close_after_stdin, args=[writer], name="stdin", daemon=True).start()
    return reader


def _close_after_stdin(descriptor: int) -> None:
    with suppress(OSError):  # an unreadable stdin counts as ended
        while True:
            select.select([0], [], [])
            with suppress(BlockingIOError):
                if not os.read(0, 4096):
                    break
    os.close(descriptor)


def stop_requested(descriptor: int) -> bool:
    """Read from a descriptor of `catch_signals` or `watch_stdin`, and return whether to stop."""
    with suppress(BlockingIOError):
        data = os.read(descriptor, 4096)
        # Only stop signals count, because a profiler's timer writes to the signal pipe as well.
        return not data or any(number in STOP_SIGNALS for number in data)
    return False
