"""File operations that survive a power failure.

Use `write_synced` for a file that must be found after one, `replace_synced` if it is too large to
hold in memory, and `make_directory` for its directory. See also `file_owners`.
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import BinaryIO

from dynamo.osutil.file_owners import check_links, inherit_access, is_root, owner_of

# Clients import this module on Windows, which has no `fcntl`.
_fcntl = import_module("fcntl") if find_spec("fcntl") else None
_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)


def sync_descriptor(descriptor: int) -> None:
    """Flush an open file or directory, including the drive's cache.

    On macOS that takes F_FULLFSYNC, which some file systems do not support.
    """
    if _fcntl is not None and hasattr(_fcntl, "F_FULLFSYNC"):
        try:
            _fcntl.fcntl(descriptor, _fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Like `sync_descriptor`, but without the file's timestamps where the system allows that."""
    if hasattr(os, "fdatasync") and not hasattr(_fcntl, "F_FULLFSYNC"):
        os.fdatasync(descriptor)
    else:
        sync_descriptor(descriptor)


def sync(path: Path) -> None:
    """Flush a file or a directory's entries to disk. Windows cannot open a directory."""
    if os.name == "nt" and path.is_dir():
        return
    descriptor = os.open(path, os.O_RDWR if os.name == "nt" else os.O_RDONLY)
    try:
        sync_descriptor(descriptor)
    finally:
        os.close(descriptor)


def flush_drive_cache(path: Path) -> None:
    """Complete an `fsync` that a library has made on the drive that holds `path`.

    On macOS, `fsync` leaves the data in the drive's cache, and a full sync of any file empties it.
    """
    if sys.platform == "darwin":
        sync(path)


def try_lock(descriptor: int) -> bool:
    """Lock an open file until it is closed, where that is supported. False if it is in use."""
    try:
        if _fcntl is not None:
            _fcntl.flock(descriptor, _fcntl.LOCK_EX | _fcntl.LOCK_NB)
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return True


def make_directory(path: Path, mode: int = 0o700) -> None:
    """Create a directory and its missing parents, and sync their entries."""
    if not path.exists():
        make_directory(path.parent, 0o777)
        owner = owner_of(path) if is_root() else None
        path.mkdir(mode, exist_ok=True)
        if owner:
            with suppress(OSError):  # the file system has no owners, or root is not privileged
                os.chown(path, *owner, follow_symlinks=False)
        with suppress(PermissionError):  # a directory may be writable without being readable
            sync(path.parent)


def write_synced(path: Path, text: str | bytes, mode: int = 0o666, replace: bool = True) -> bool:
    """Write a file atomically, and sync both the file and its directory.

    Unless `replace` is set, an existing file is kept, and the result is False. The file is then
    published in one step, so that no other process can read it half written.
    """
    with suppress(OSError):  # a user who opens the draft early could read it later
        mode &= path.stat().st_mode | 0o600
    # Several processes may race to create a file, but only its owner replaces it.
    with _open_draft(path, mode, is_unique=not replace) as file:
        with suppress(PermissionError):  # for files that others read, see `check_replaceable`
            inherit_access(file.fileno(), path)
        file.write(text.encode() if isinstance(text, str) else text)
        file.flush()
        sync_descriptor(file.fileno())
        file.close()
        try:
            (os.replace if replace else _publish_new)(file.name, path)
        except FileExistsError:
            return False
    with suppress(PermissionError):
        sync(path.parent)
    return True


def _publish_new(draft: str, path: Path) -> None:
    """Give a file the name `path`. Raises FileExistsError if that name is in use."""
    try:
        os.link(draft, path)
    except FileExistsError:
        raise
    except OSError:  # a file system without hard links
        _rename_unless_exists(draft, path)


def _rename_unless_exists(draft: str, path: Path) -> None:
    """Rename a file under a lock. Windows needs none, because its `os.rename` replaces no file."""
    lock = path.with_name(f"{path.name}.lock")
    try:
        with lock.open("ab") as file:
            if _fcntl is not None:
                _fcntl.flock(file, _fcntl.LOCK_EX)
            if os.path.lexists(path):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
            os.rename(draft, path)
    finally:
        with suppress(OSError):  # a process that locks a new file then finds `path`
            lock.unlink()


def check_replaceable(path: Path) -> None:
    """Raise OSError unless `write_synced` can replace a file and keep its owner, group and mode."""
    with _open_draft(path, 0o600, is_unique=True) as file:
        inherit_access(file.fileno(), path)


@contextmanager
def _open_draft(path: Path, mode: int, is_unique: bool) -> Iterator[BinaryIO]:
    """Create a temporary file next to `path`, and remove it afterwards."""
    draft = path.with_name(f"{path.name}.{os.urandom(4).hex() + '.' if is_unique else ''}part")
    draft.unlink(missing_ok=True)
    try:
        with open(draft, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            yield file
    finally:
        with suppress(OSError):
            draft.unlink()


def update_synced(path: Path, text: str | bytes) -> None:
    """Like `write_synced`, but leave a file alone if it has these contents."""
    data = text.encode() if isinstance(text, str) else text
    with suppress(FileNotFoundError):
        if path.read_bytes() == data:
            return
    write_synced(path, data)


def replace_synced(draft: Path, path: Path) -> None:
    """Rename a finished file to `path`, so that a power failure leaves one or the other whole."""
    sync(draft)
    draft.replace(path)
    sync(path.parent)


def write_user_file(path: Path, text: str) -> None:
    """Write a file that a user has named. An existing one keeps its type, links, owner and mode."""
    if not os.path.lexists(path):
        write_synced(path, text)
        return
    check_links(path)
    path.write_text(text, "utf-8")
    if path.is_file():
        sync(path)
