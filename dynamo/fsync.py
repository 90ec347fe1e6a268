"""Flushes a file to permanent storage."""

from __future__ import annotations

import errno
import os
from importlib import import_module
from importlib.util import find_spec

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
