"""The pid file of an in-memory node, which has no data directory to lock. `node stop` reads it."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from dynamo.server.config import Settings


def pid_path(settings: Settings) -> Path:
    """Return the file's path, in the parent of the configured data directory."""
    return settings.data_dir.parent / f".{settings.name}-{settings.client.port}.pid"


def record_pid(settings: Settings) -> None:
    """Write the file if possible, and lock it until this process exits. Bind the ports first."""
    path = pid_path(settings)
    with suppress(OSError):
        path.unlink(missing_ok=True)  # the previous process may not have exited yet
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
        os.write(descriptor, f"{os.getpid()}\n".encode())
        os.lockf(descriptor, os.F_TLOCK, 0)
