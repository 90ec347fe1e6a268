"""Gives files the right owner, group and mode, whichever user writes them.

A file that replaces another keeps those of the original. What root adds to another user's directory
belongs to that user. Single files get there through `inherit_access`. Libraries create the files of
a store at any time, so code that writes one runs in `acting_as`.

A new file with users' data is readable only by its owner. A node ensures that with its umask. Other
code must not change the umask of its process. It uses `private_opener`, or else builds a private
directory and calls `make_files_private` before it renames that.
"""

from __future__ import annotations

import errno
import os
import shlex
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

ROOT = 0
PRIVATE = 0o600
# A directory with one of these is in use by a node or a ring.
_SIGNS_OF_USE = ("LOCK", "ENGINE", "cluster.secret", "ring.json", "ring.run")
_ACL = "system.posix_acl_access"
_CAPABILITY_VERSION = 0x20080522  # of capget(2)
_CAP_DAC_OVERRIDE = 1 << 1
_PR_GET_DUMPABLE, _PR_SET_DUMPABLE = 3, 4


class OwnershipError(Exception):
    """Continuing would lock a user out of its files, or let it reach those of another user."""


class Owner(NamedTuple):
    """A user and a group."""

    uid: int
    gid: int

    @property
    def user(self) -> str:
        """The user's name, or the number if it has none."""
        import pwd

        with suppress(KeyError):
            return pwd.getpwuid(self.uid).pw_name
        return str(self.uid)


def is_root() -> bool:
    """Return whether this process runs as root."""
    return os.name == "posix" and os.geteuid() == ROOT


def owner_of(*paths: Path) -> Owner | None:
    """Return the first owner of `paths` other than root.

    A missing path counts as its nearest existing directory, unless all users may write to that.
    """
    for path in paths:
        for candidate in (path, *path.absolute().parents):
            try:
                status = candidate.stat()
            except OSError:
                continue
            is_shared = candidate is not path and status.st_mode & stat.S_ISVTX
            if status.st_uid != ROOT and not is_shared:
                return Owner(status.st_uid, status.st_gid)
            break
    return None


# --- Single files ---------------------------------------------------------------------------------


def private_opener(path: str | Path, flags: int) -> int:
    """An `opener` for `open` that creates files readable only by their owner."""
    return os.open(path, flags, PRIVATE)


def inherit_access(descriptor: int, path: Path) -> None:
    """Give an open file the owner, group and mode that it needs to become `path`.

    Raises PermissionError if those of an existing file cannot be kept.
    """
    if os.name != "posix":
        return
    try:
        original = path.lstat()
    except FileNotFoundError:
        if is_root() and (owner := owner_of(path)):
            with suppress(OSError):  # the file system has no owners, or root is not privileged
                os.fchown(descriptor, *owner)
        return
    if stat.S_ISLNK(original.st_mode):
        return
    _copy_owner(descriptor, original, path)
    if hasattr(os, "listxattr"):
        _copy_attributes(descriptor, path)
    if os.fstat(descriptor).st_mode != original.st_mode:
        os.fchmod(descriptor, stat.S_IMODE(original.st_mode))


def _copy_owner(descriptor: int, original: os.stat_result, path: Path) -> None:
    owner, draft = Owner(original.st_uid, original.st_gid), os.fstat(descriptor)
    if (draft.st_uid, draft.st_gid) == owner:
        return
    try:
        os.fchown(descriptor, *owner)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EINVAL, errno.ENOTSUP):
            raise
        # `chown USER FILE` leaves a group that USER is not in. It matters only if it has rights.
        group_matters = (original.st_mode >> 3 ^ original.st_mode) & 0o7
        if draft.st_uid != owner.uid or group_matters:
            reason = f"this user cannot keep its owner and group ({owner.user}:{owner.gid})"
            raise PermissionError(errno.EPERM, reason, str(path)) from None


def _copy_attributes(descriptor: int, path: Path) -> None:
    """Copy the access control list, the SELinux label and other extended attributes."""
    with suppress(OSError):
        os.removexattr(descriptor, _ACL)  # inherited from the directory
    with suppress(OSError):
        for name in os.listxattr(path, follow_symlinks=False):
            with suppress(OSError):
                os.setxattr(descriptor, name, os.getxattr(path, name, follow_symlinks=False))


# --- Directories ----------------------------------------------------------------------------------


def make_files_private(directory: Path) -> None:
    """Make the files below a directory readable only by their owner, if they can have modes."""
    for path, status in _walk(directory):
        if stat.S_ISREG(status.st_mode):
            with suppress(OSError):
                descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
                try:
                    os.fchmod(descriptor, PRIVATE)
                finally:
                    os.close(descriptor)


def file_uid() -> int:
    """Return the user who owns the files that this thread creates."""
    if not is_root() or sys.platform != "linux":
        return os.geteuid()
    reader, writer = os.pipe()
    try:
        return os.fstat(reader).st_uid
    finally:
        os.close(reader)
        os.close(writer)


@contextmanager
def acting_as(owner: Owner | None) -> Iterator[None]:
    """Create files as `owner`, in this thread and in the threads that it starts.

    Does nothing unless this is root on Linux (see `check_may_write`), or if it is nested. Root
    keeps its rights, because the interpreter or a parent directory may be closed to `owner`.
    """
    if owner is None or sys.platform != "linux" or file_uid() != ROOT:
        yield
        return
    sys.dont_write_bytecode = True  # `owner` could otherwise change the modules that root imports
    try:
        _set_file_owner(owner)
        yield
    finally:
        _set_file_owner(Owner(ROOT, os.getegid()))


def _set_file_owner(owner: Owner) -> None:
    """Set this thread's file system ids if possible, and restore what the kernel then resets."""
    with suppress(ImportError, OSError, AttributeError):
        import ctypes

        libc = ctypes.CDLL(None)
        header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0)
        capabilities = (ctypes.c_uint32 * 6)()
        is_dumpable = libc.prctl(_PR_GET_DUMPABLE, 0, 0, 0, 0)
        if libc.capget(header, capabilities) or libc.capset(header, capabilities):
            return
        if not capabilities[0] & _CAP_DAC_OVERRIDE:
            return  # root would lose access to its own files
        libc.setfsgid(owner.gid)
        libc.setfsuid(owner.uid)
        libc.capset(header, capabilities)
        libc.prctl(_PR_SET_DUMPABLE, is_dumpable, 0, 0, 0)


def check_may_write(directory: Path) -> None:
    """Raise OwnershipError if another user has data in `directory`, and this thread's files would
    not be that user's.

    A directory that is unused, or has data of this user already, may be a container's volume.
    """
    owner, own = owner_of(directory), file_uid()
    if owner is None or owner.uid == own or not os.path.isdir(directory):
        return
    from tempfile import TemporaryFile

    try:
        users = {x.lstat().st_uid for x in directory.iterdir() if x.name in _SIGNS_OF_USE}
        if own in users or owner.uid not in users:
            return
        with TemporaryFile(dir=directory) as probe:
            if os.fstat(probe.fileno()).st_uid == owner.uid:
                return  # the file system gives all files one owner
    except OSError as error:
        if not isinstance(error, PermissionError):
            return
    raise OwnershipError(
        f"{directory} belongs to the user {owner.user}, and this process cannot create files as "
        f"that user. Run: {_command_as(owner)}"
    )


def _command_as(owner: Owner) -> str:
    """Return the command line that repeats this process as `owner`."""
    if owner.user.isdigit():
        prefix = f"setpriv --reuid {owner.uid} --regid {owner.gid} --clear-groups"
    elif sys.platform == "linux":
        prefix = f"runuser -u {owner.user} --"
    else:
        return f"sudo -u {owner.user} {shlex.join(sys.orig_argv)}"
    return f"{'' if is_root() else 'sudo '}{prefix} {shlex.join(sys.orig_argv)}"


def check_links(*paths: Path) -> None:
    """Raise OwnershipError if root would follow a user's link to a file that is not that user's.

    Directories are searched recursively.
    """
    if not is_root():
        return
    for path in paths:
        for link, status in _walk(path):
            if not stat.S_ISLNK(status.st_mode) or status.st_uid == ROOT:
                continue
            target = os.path.realpath(link)
            owner = owner_of(Path(target))
            if target != os.devnull and (owner is None or owner.uid != status.st_uid):
                raise OwnershipError(
                    f"{link} is a link of the user {Owner(status.st_uid, ROOT).user} to {target}, "
                    "which that user does not own, so root does not follow it. Remove the link, "
                    f"or accept it with: chown -h root {shlex.quote(str(link))}"
                )


def _walk(path: Path) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield a path and everything readable below it, without following the links below it."""
    with suppress(OSError):
        yield path, path.lstat()
    for folder, folders, files in os.walk(path):
        for name in sorted([*folders, *files]):
            with suppress(OSError):
                yield Path(folder, name), os.lstat(os.path.join(folder, name))


def chown_advice(top: Path) -> str:
    """Name a file of root at or below a path that this user cannot use, and the remedy, if any."""
    if is_root():
        return ""
    for path, status in _walk(top):
        is_foreign = status.st_uid == ROOT and path.name != "lost+found"
        if is_foreign and not os.access(path, os.R_OK | os.W_OK):
            owner = f"{Owner(os.geteuid(), ROOT).user}:{os.getegid()}"
            target = shlex.quote(os.path.realpath(top))
            return f"{path} belongs to root. As root, run: chown -R {owner} {target}"
    return ""
