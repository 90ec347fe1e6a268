"""Creates and locks a data directory.

The lock is a POSIX record lock on the file LOCK. RocksDB takes the same one, so a directory has one
user whatever the engine or release.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from dynamo.osutil.file_owners import inherit_access
from dynamo.osutil.fsync import make_directory
from dynamo.storage.contract import StoreError, StoreLocked, StoreUnusable

LOCK_FILE = "LOCK"

# The directories that this process has locked. A record lock excludes only other processes, and
# closing any descriptor of the file releases it.
_held: set[tuple[int, int]] = set()


@contextmanager
def locked(path: Path, exclusive: bool = False) -> Iterator[None]:
    """Hold a directory's lock. Raises StoreLocked if it is in use, and OSError.

    A shared lock is for reading, and does not modify the directory.
    """
    status = path.stat()
    identity = status.st_dev, status.st_ino
    if identity in _held:
        raise locked_error(path)
    with ExitStack() as stack:
        try:
            file = stack.enter_context((path / LOCK_FILE).open("ab" if exclusive else "rb"))
            fcntl.lockf(file, (fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH) | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno in (errno.EACCES, errno.EAGAIN) and not error.filename:
                raise locked_error(path) from None
            if exclusive:  # a copy has no lock file, and another user's cannot be opened
                raise
        if exclusive:
            _held.add(identity)
            stack.callback(_held.discard, identity)
        yield


def locked_error(path: Path) -> StoreLocked:
    """The error for a directory that is in use."""
    return StoreLocked(
        f"{path} is in use by another node{_owner(path)}. Two nodes cannot share a data "
        "directory: stop that node, or choose another directory."
    )


def _owner(path: Path) -> str:
    # Use a separate file: closing the LOCK file anywhere in a process releases the lock.
    try:
        return f" (process {int((path / 'pid').read_text())})"
    except OSError, ValueError:
        return ""


def prepare_directory(path: Path) -> None:
    """Create a data directory if it is missing, and check that it is usable."""
    try:
        make_directory(path)
    except OSError as error:
        denied = isinstance(error, PermissionError)
        advice = ". Choose a path that this user may write" if denied else ""
        raise StoreError(
            f"cannot create the data directory {path}: {error.strerror}{advice}"
        ) from error
    if not path.is_dir():
        raise StoreUnusable(
            f"{path} is a file; the data directory must be a directory, or be absent"
        )
    if not os.access(path, os.R_OK | os.W_OK | os.X_OK):
        raise StoreError(f"the data directory {path} cannot be read and written by this user")


def copy_permissions(original: Path, replacement: Path) -> None:
    """Give a new, private data directory the group, modes and ACLs of another of the same user."""
    if not original.is_dir() or original.stat().st_uid != replacement.stat().st_uid:
        return
    model = original / LOCK_FILE
    has_model = model.exists() and model.stat().st_uid == original.stat().st_uid
    if has_model:
        for file in filter(Path.is_file, replacement.iterdir()):
            _copy_access(model, file)
    _copy_access(original.resolve(), replacement)


def _copy_access(original: Path, path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        with suppress(PermissionError):
            inherit_access(descriptor, original)
            if not (mode := os.fstat(descriptor).st_mode) & stat.S_IWUSR:
                os.fchmod(descriptor, stat.S_IMODE(mode) | stat.S_IWUSR)  # a node has to write
    finally:
        os.close(descriptor)
