"""The directory of a ring without a path, and how the workers of `multiprocessing` find it.

A worker that is not forked imports its parent's modules again, and so repeats their calls of
`dynamo.local`. A directory's name therefore has its creator's process id and identifies the call.
"""

from __future__ import annotations

import hashlib
import inspect
import os
import stat
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

from dynamo.embedded.pidfile import namespace

# Parts of the command lines of the start methods "spawn" and "forkserver".
WORKER_COMMANDS = ("multiprocessing.spawn import spawn_main", "multiprocessing.forkserver import")

_repetitions: defaultdict[str, Iterator[int]] = defaultdict(count)  # of each call, as in a loop


def current_call_id(settings: object) -> str:
    """Identify a call by its settings and by the lines that lead to it from a module's top level.

    Returns "" for a call that no import can repeat, such as one in a worker's function.
    """
    frame, lines = inspect.currentframe(), []
    while frame and not str(frame.f_globals.get("__name__")).startswith("multiprocessing."):
        lines.append((os.path.normpath(frame.f_code.co_filename), frame.f_lineno))
        if frame.f_code.co_name == "<module>":
            call = repr((lines, settings, namespace("pid")))
            return hashlib.sha256(f"{call}{next(_repetitions[call])}".encode()).hexdigest()[:12]
        frame = frame.f_back
    return ""


def create_directory(call_id: str) -> Path:
    return Path(tempfile.mkdtemp(prefix=f"dynamo-{os.getpid()}-{call_id}-"))


def parent_directories(call_id: str) -> Iterator[Path]:
    """Yield the directories that this worker's ancestors made for the same call, oldest first."""
    for pid in reversed(_ancestors() if call_id else []):
        for path in Path(tempfile.gettempdir()).glob(f"dynamo-{pid}-{call_id}-*"):
            with suppress(FileNotFoundError):
                status = path.lstat()
                if stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid():
                    yield path


def _ancestors() -> list[int]:
    """Return the processes above a worker, up to the one that is not a worker or a fork server."""
    pids: list[int] = []
    command, parent = " ".join(sys.orig_argv), os.getppid()
    with suppress(OSError):  # without /proc, only the parent is known
        while any(part in command for part in WORKER_COMMANDS):
            pids.append(parent)
            command = Path(f"/proc/{parent}/cmdline").read_text(errors="replace")
            parent = int(Path(f"/proc/{parent}/stat").read_bytes().rpartition(b")")[2].split()[1])
    return pids
