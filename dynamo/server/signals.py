"""Turns stop signals, and the end of stdin, into events that a poll can wait for."""

from __future__ import annotations

import os
import signal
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


def stop_requested(descriptor: int) -> bool:
    """Read from stdin or the descriptor of `catch_signals`, and return whether to stop."""
    with suppress(BlockingIOError):
        data = os.read(descriptor, 4096)
        # On stdin, only end of file matters. In the signal pipe, only stop signals do, because a
        # profiler's timer writes to it as well.
        return not data if descriptor == 0 else any(number in STOP_SIGNALS for number in data)
    return False
