"""Chooses the exit code of a node that cannot start or continue.

A service manager restarts the node after code 1, but not after code 2 (`deploy/dynamo@.service`).
Code 2 is therefore reserved for problems that need an operator: the node's configuration, access
keys or data directory contents. A full or unresponsive disk, an address that is not up yet, or a
directory still locked by the previous process may recover without intervention.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path

from dynamo.osutil.file_owners import chown_advice
from dynamo.storage import StoreError, StoreUnusable

STOPPED, FAILED, REFUSED = 0, 1, 2

# Errors that may be temporary, with advice for the operator.
_DISK_ERRORS = {
    errno.ENOSPC: "the disk is full: free some space",
    errno.EDQUOT: "this user's disk quota is exhausted: free some space, or raise the quota",
    errno.EROFS: "the file system is read-only: remount it read-write",
    errno.EIO: "the disk reported an I/O error: check the system log, and replace the disk",
    errno.ESTALE: "the data file system has a stale file handle: remount it",
    errno.EMFILE: "too many files are open: raise the limit (ulimit -n, or LimitNOFILE)",
    errno.ENFILE: "too many files are open on this machine: raise fs.file-max",
}
# In the words of the system, of SQLite and of `prepare_directory`.
_ACCESS_TEXTS = (
    os.strerror(errno.EACCES),
    "readonly database",
    "unable to open database",
    "cannot be read and written",
)
_ADDRESS_ERRORS = (errno.EADDRINUSE, errno.EADDRNOTAVAIL)


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and its causes, including those suppressed with `from None`."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def disk_problem(error: BaseException) -> str:
    """Describe the disk problem that caused an error, or return "" if there was none.

    RocksDB reports no errno, so its messages are searched for the system's error text.
    """
    for cause in _chain(error):
        number = getattr(cause, "errno", None)
        if number in _DISK_ERRORS:
            return _DISK_ERRORS[number]
        for number, advice in _DISK_ERRORS.items():
            if os.strerror(number) in str(cause):
                return advice
    return ""


def ownership_problem(error: BaseException, where: Path) -> str:
    """Name the file of root that probably caused an error, and the remedy, or return "".

    `where` is the data directory, or the configuration file if that has not been loaded.
    """
    causes = [cause for cause in _chain(error) if any(x in str(cause) for x in _ACCESS_TEXTS)]
    if causes and os.path.isdir(where):
        return chown_advice(where)
    files = [Path(x.filename) for x in causes if isinstance(x, OSError) and x.filename]
    return chown_advice(files[0]) if files and os.path.isfile(files[0]) else ""


def is_address_error(error: BaseException) -> bool:
    """Whether a port is in use or an address is not available. Both can be temporary."""
    return any(getattr(cause, "errno", None) in _ADDRESS_ERRORS for cause in _chain(error))


def exit_code(error: Exception) -> int:
    """The exit code for an expected startup error."""
    if disk_problem(error) or is_address_error(error):
        return FAILED
    # Other store errors mean that the directory is locked or not writable, as before a mount.
    temporary = isinstance(error, StoreError) and not isinstance(error, StoreUnusable)
    return FAILED if temporary else REFUSED
