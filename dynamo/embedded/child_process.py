"""A child process that can still be waited for after Ctrl-C.

`Popen.poll` and `Popen.wait` acquire a lock just before a `try` block. A KeyboardInterrupt between
the two leaves it locked. `poll` then reports a running process forever, and `wait` never returns.
"""

from __future__ import annotations

import math
import os
import subprocess
import threading
from typing import Any

from dynamo.embedded.pidfile import until


class ChildProcess(subprocess.Popen[bytes]):
    def __init__(self, command: list[str], **options: Any) -> None:
        self._reaping = threading.RLock()  # a signal handler may close the ring during `poll`
        super().__init__(command, **options)

    def poll(self) -> int | None:
        with self._reaping:
            if self.returncode is None:
                self.returncode = _reap(self.pid)
            return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        seconds = math.inf if timeout is None else timeout
        if not until(lambda: self.poll() is not None, seconds):
            raise subprocess.TimeoutExpired(self.args, seconds)
        return self.returncode


def _reap(pid: int) -> int | None:
    """Return the exit code of a child, or None if it is still running."""
    try:
        ended, status = os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:  # the application ignores SIGCHLD, or has reaped the child itself
        return 0
    return os.waitstatus_to_exitcode(status) if ended else None
