"""Pid files that stay locked for the lifetime of their process.

The process inherits the locked descriptor, so the lock is released however it exits. An unlocked
file is stale, and its pid is never signalled. Neither is a pid from another pid namespace.
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dynamo.admin.progress import wait_until

with suppress(ImportError):  # Windows can import this module, but runs no node
    import fcntl

POLL_S = 0.01  # polling interval
# How long to retry a lock, because a process that tests the lock holds it briefly.
ACQUIRE_S = 0.5
_START_TIME = 19  # in /proc/PID/stat, counted from the field after the command name


class PidFile:
    """The pid file of one process."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def acquire(self) -> int:
        """Lock the file and return a descriptor for a new process, or -1 if one is running.

        On a file system without locks, only the parent can tell that the process is running.
        """
        if not self.runs:
            # A child forked while the previous process was starting may hold the old file's lock.
            self._path.unlink(missing_ok=True)
        file = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        if not until(lambda: lock(file, fcntl.LOCK_EX), ACQUIRE_S):
            os.close(file)
            return -1
        return file

    @staticmethod
    def record_pid(file: int, pid: int) -> None:
        """Record the process that inherited this descriptor."""
        os.write(file, f"{pid} {namespace('pid')} {_start_time(pid)}".encode())

    @property
    def runs(self) -> bool:
        """Return whether the process is running."""
        runs, _ = self._read()
        return runs

    @property
    def pid(self) -> int:
        """The process id, or 0 if it is not running or cannot be signalled from here."""
        _, pid = self._read()
        return pid

    def _read(self) -> tuple[bool, int]:
        """Return whether the process is running, and its pid, or 0 if that is not usable here."""
        try:
            file = os.open(self._path, os.O_RDONLY)
        except OSError:
            return False, 0
        try:
            if lock(file, fcntl.LOCK_SH):
                return False, 0
            text = os.read(file, 100).decode()
        finally:
            os.close(file)
        pid, where, started = text.split(" ") if text else ("", "", "")
        if not pid or where != namespace("pid"):
            return True, 0
        # A forked child may still hold an exited process's lock, and the pid may have been reused.
        return (True, int(pid)) if started == _start_time(int(pid)) else (False, 0)

    def signal(self, number: int) -> None:
        """Signal the process, unless it has exited or cannot be signalled from here."""
        if pid := self.pid:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def terminate(self) -> None:
        """Send SIGTERM, and SIGCONT so that a paused process can handle it."""
        self.signal(signal.SIGTERM)
        self.signal(signal.SIGCONT)

    def await_exit(self, seconds: float) -> bool:
        """Wait for the process to exit. After `seconds`, kill it and return False."""
        if until(lambda: not self.runs, seconds):
            return True
        self.signal(signal.SIGKILL)
        until(lambda: not self.runs, seconds)
        return False


def lock(file: int, how: int) -> bool:
    """Try to take a lock without waiting. Also returns True if the file system has no locks."""
    try:
        fcntl.flock(file, how | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return True
    return True


def namespace(kind: str) -> str:
    """Return this process's "pid" or "net" namespace, or "" on systems without namespaces."""
    try:
        return os.readlink(f"/proc/self/ns/{kind}")
    except OSError:
        return ""


def _start_time(pid: int) -> str:
    """Return a process's start time in clock ticks, or "" if it or /proc does not exist."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[_START_TIME]
    except OSError:
        return ""


def is_paused(pid: int) -> bool:
    """Return whether SIGSTOP has stopped all threads of a process."""
    tasks = Path(f"/proc/{pid}/task")
    try:
        if tasks.is_dir():
            states = [(task / "stat").read_text().rpartition(")")[2] for task in tasks.iterdir()]
        elif Path("/proc/self").exists():
            return False
        else:
            states = [ps_column(pid, "state")]
    except OSError:  # the process or one of its threads has just exited
        return False
    return all(text.strip().startswith("T") for text in states)


def ps_column(pid: int, column: str) -> str:
    """Return what `ps` reports about a process, or "" if the process or `ps` does not exist."""
    command = ["ps", "-ww", "-o", f"{column}=", "-p", str(pid)]
    try:
        return os.fsdecode(subprocess.run(command, capture_output=True, check=False).stdout).strip()
    except OSError:
        return ""


def until(condition: Callable[[], bool], seconds: float) -> bool:
    """Wait up to `seconds` for a condition, and return whether it became true."""
    return wait_until(condition, seconds, POLL_S)
