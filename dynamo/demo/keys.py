"""Read single key presses from a terminal, without line buffering or echo.

Ctrl-C still sends a signal. Ctrl-Z is disabled, because it would suspend the demo with the
alternate screen active and the nodes running. The terminal settings are always restored on exit.
"""

from __future__ import annotations

import os
import select
import sys
import termios
from contextlib import suppress
from types import TracebackType
from typing import Any, Self

ESCAPE = "\x1b"
GONE = "q"  # a closed terminal is treated as the quit key
_LOCAL_FLAGS, _CONTROL_CHARACTERS = 3, 6


class Keyboard:
    """A context manager that reads key presses from stdin."""

    def __init__(self) -> None:
        self._fd = sys.stdin.fileno()
        self._before: list[Any] = []

    def __enter__(self) -> Self:
        self._before = termios.tcgetattr(self._fd)
        mode = termios.tcgetattr(self._fd)
        mode[_LOCAL_FLAGS] &= ~(termios.ICANON | termios.ECHO)
        mode[_CONTROL_CHARACTERS][termios.VSUSP] = b"\0"
        termios.tcsetattr(self._fd, termios.TCSADRAIN, mode)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        # Discard unread input so that it does not reach the shell.
        with suppress(termios.error):
            termios.tcsetattr(self._fd, termios.TCSAFLUSH, self._before)

    def read(self, timeout_s: float) -> str:
        """Return the keys pressed, or "" if there are none within `timeout_s` seconds."""
        if not select.select([self._fd], [], [], timeout_s)[0]:  # macOS cannot `poll` a terminal
            return ""
        try:
            text = os.read(self._fd, 64).decode("utf-8", "ignore")
        except OSError:
            return GONE
        if not text:
            return GONE
        # Ignore escape sequences, such as arrow keys.
        return "" if text.startswith(ESCAPE) else text
