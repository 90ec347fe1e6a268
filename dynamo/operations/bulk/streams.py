"""Writes an export to stdout, a pipe or a device, and raises OSError unless all of it arrived."""

from __future__ import annotations

import errno
import gzip
import io
import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Any

from dynamo.osutil.file_owners import PRIVATE
from dynamo.osutil.fsync import sync_descriptor

GZIP_LEVEL = 6


def is_stream(path: Path) -> bool:
    """Whether a path is a pipe, a device or a link to an open file, such as /dev/stdout."""
    is_descriptor = str(path.absolute()).startswith(("/dev/std", "/dev/fd/", "/proc/self/fd/"))
    return is_descriptor or (path.exists() and not path.is_file())


@contextmanager
def open_stream(path: Path) -> Iterator[Callable[[bytes], Any]]:
    """Yield a function that writes to such a path."""
    with path.open("ab") as file:
        _make_new_file_private(file)
        with ExitStack() as stack:
            if path.suffix == ".gz":
                yield stack.enter_context(gzip.GzipFile("", "wb", GZIP_LEVEL, file)).write
            else:
                yield file.write
        _flush(file)


@contextmanager
def open_stdout() -> Iterator[Callable[[bytes], Any]]:
    """Yield a function that writes to stdout."""
    file = sys.stdout.buffer
    _make_new_file_private(file)

    def write(data: bytes) -> None:
        while data:  # with PYTHONUNBUFFERED, a write can be short
            if not (written := file.write(data)):
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            data = data[written:]

    yield write
    _flush(file)


def _make_new_file_private(file: IO[bytes]) -> None:
    """If a shell has created a file for this output, make it readable only by its owner.

    A file that existed before has changed since its creation, and keeps its mode.
    """
    with suppress(OSError):
        status = os.fstat(file.fileno())
        if os.name == "posix" and stat.S_ISREG(status.st_mode) and not status.st_size:
            from dynamo.storage.file_identity import identity_of

            _, created_ns = identity_of(Path(f"/dev/fd/{file.fileno()}"))
            if abs(status.st_ctime_ns - created_ns) < 1000:  # macOS reports it as a float
                os.fchmod(file.fileno(), PRIVATE)


def _flush(file: IO[bytes]) -> None:
    """Flush a stream. If it leads to a file, sync that, because some write errors come late."""
    file.flush()
    with suppress(io.UnsupportedOperation):
        if stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            sync_descriptor(file.fileno())
