"""Refuses the commands and options that cannot run on Windows."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

import click

POSIX_MODULES = ("fcntl", "grp", "pwd", "resource", "termios")


def is_windows() -> bool:
    return os.name == "nt"


def require_posix(subject: str) -> None:
    """On Windows, raise UsageError, saying that `subject` needs Linux."""
    if is_windows():
        raise click.UsageError(
            f"{subject} requires Linux or another POSIX system. Run it in WSL or in a container"
        )


@contextmanager
def explaining_missing_modules() -> Iterator[None]:
    """Refuse a command that needs POSIX only for some inputs, such as a node's data directory."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name in POSIX_MODULES:
            require_posix("this operation")
        raise
