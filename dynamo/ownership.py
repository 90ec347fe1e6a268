"""Gives files the right owner, group and mode, whichever user writes them.

A file that replaces another keeps those of the original. What root adds to another user's directory
belongs to that user.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

ROOT = 0
_ACL = "system.posix_acl_access"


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
