"""Finds the streams on which a command can ask the user a question."""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, TextIO

INPUT = Path("CONIN$" if os.name == "nt" else "/dev/tty")
OUTPUT = Path("CONOUT$" if os.name == "nt" else "/dev/tty")


class Terminal(NamedTuple):
    """Where answers are read, and where questions are shown."""

    answers: TextIO
    questions: TextIO


@contextmanager
def open_terminal() -> Iterator[Terminal | None]:
    """Yield the user's terminal, or None in a script.

    A question on a redirected stderr might not be seen, so the controlling terminal gets it.
    """
    if sys.stdin is None or not sys.stdin.isatty():
        yield None
    elif sys.stderr.isatty() or _is_emulated(sys.stdin):
        yield Terminal(sys.stdin, sys.stderr)
    else:
        with ExitStack() as stack:
            yield _controlling_terminal(stack)


def _is_emulated(stream: TextIO) -> bool:
    """Whether a program that calls the command, such as an IDE, provides the terminal itself."""
    try:
        stream.fileno()
    except io.UnsupportedOperation:
        return True
    return False


def _controlling_terminal(stack: ExitStack) -> Terminal | None:
    """Return None if there is none, or for a background job, which a read would suspend."""
    with suppress(OSError):
        answers = stack.enter_context(INPUT.open(errors="replace"))
        if os.name == "nt" or os.tcgetpgrp(answers.fileno()) == os.getpgrp():
            questions = stack.enter_context(OUTPUT.open("w", errors="backslashreplace"))
            return Terminal(answers, questions)
    return None
