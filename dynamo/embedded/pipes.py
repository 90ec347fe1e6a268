"""An unnamed pipe that processes of one account can find through a regular file.

A named pipe would break tools that copy the directory of a running ring. Instead, a file lists the
processes that hold the pipe, which is then opened through /proc:

    DEVICE:INODE DEVICE:INODE   the file itself (to detect copies), and the pipe
    PID DESCRIPTOR              one line per holder

Each holder has a shared lock on the file. Forked children inherit both but are not listed; if only
they remain, the pipe is found as a node's stdin. Without /proc, the pipe stays a named pipe.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from dynamo.embedded.pidfile import ACQUIRE_S, lock, until
from dynamo.osutil.file_owners import file_uid

with suppress(ImportError):  # Windows can import this module, but runs no node
    import fcntl


class HoldersNotVisible(Exception):
    """The pipe is held by processes that this one cannot see."""


def writing_end(path: Path) -> int:
    """Open a write end of the pipe at `path`. Raises OSError if there is no pipe."""
    # A non-blocking open for writing succeeds only while the pipe has a reader.
    read_end = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    try:
        return os.open(path, os.O_WRONLY | os.O_NONBLOCK)
    finally:
        os.close(read_end)


def reading_end(pipe: int) -> int:
    """Open a read end of a pipe, given its write end."""
    return os.open(_proc_path(os.getpid(), pipe), os.O_RDONLY | os.O_NONBLOCK)


def hide(pipe: int, file: Path) -> int:
    """Replace the named pipe with a holder list. Return its locked descriptor, or -1 if unable."""
    try:
        if os.stat("/proc/self").st_uid != file_uid():
            return -1  # a privileged process, whose /proc entries the ring's owner cannot read
        os.close(reading_end(pipe))
    except OSError:
        return -1
    draft = file.with_name(f"{file.name}.new")
    draft.unlink(missing_ok=True)
    held = os.open(draft, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
    os.write(
        held,
        f"{_file_id(os.fstat(held))} {_file_id(os.fstat(pipe))}\n{os.getpid()} {pipe}\n".encode(),
    )
    lock(held, fcntl.LOCK_SH)
    draft.replace(file)
    return held


def find(file: Path, readers: Iterable[int]) -> tuple[int, int]:
    """Return a write end of the pipe and the locked holder list (-1 for a named pipe).

    `readers` are processes that may have the pipe as stdin. Raises FileNotFoundError if no process
    holds the pipe, and OutOfReach if no holder is visible.
    """
    if stat.S_ISFIFO(file.stat().st_mode):
        return writing_end(file), -1
    held = os.open(file, os.O_RDWR | os.O_APPEND)
    try:
        listed = file.read_text("utf-8").splitlines()
        pipe = _open_through_holder(held, listed[:1] + [f"{pid} 0" for pid in readers] + listed[1:])
        if pipe >= 0:
            lock(held, fcntl.LOCK_SH)
            os.write(held, f"{os.getpid()} {pipe}\n".encode())
            return pipe, held
        if not until(lambda: lock(held, fcntl.LOCK_EX), ACQUIRE_S):
            raise HoldersNotVisible
    except BaseException:
        os.close(held)
        raise
    os.close(held)
    raise FileNotFoundError(file)


def _open_through_holder(held: int, lines: list[str]) -> int:
    """Open the pipe through a listed holder. Return -1 if none has it."""
    own, _, pipe = lines[0].partition(" ") if lines else ("", "", "")
    if own != _file_id(os.fstat(held)):
        return -1
    for line in reversed(lines[1:]):
        pid, _, descriptor = line.partition(" ")
        with suppress(OSError, ValueError):
            path = _proc_path(int(pid), int(descriptor))
            if _file_id(path.stat()) == pipe:  # the pid or descriptor may have been reused
                return writing_end(path)
    return -1


def _proc_path(pid: int, descriptor: int) -> Path:
    return Path(f"/proc/{pid}/fd/{descriptor}")


def _file_id(status: os.stat_result) -> str:
    return f"{status.st_dev}:{status.st_ino}"
