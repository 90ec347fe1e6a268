"""File identity, used to distinguish a file from a copy or a restored version of it.

The inode and creation time survive renaming, linking, chown and chmod. A copy has a different inode
or, if the number was reused, a later creation time.
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from functools import cache
from pathlib import Path
from typing import Any

# Constants of statx(2). Its directory argument is unused here, and it fills 256 bytes.
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_STATX_MNT_ID_UNIQUE = 0x4000
_STATX_BYTES = 256
_MASK_AT, _BTIME_AT, _MNT_ID_AT = 0, 80, 144


def identity_of(path: Path) -> list[int]:
    """The inode and creation time in nanoseconds. The time is 0 if it is not available."""
    status = path.stat()
    if sys.platform != "linux":
        return [status.st_ino, int(getattr(status, "st_birthtime", 0) * 1_000_000_000)]
    return [status.st_ino, _creation_ns(path)]


def is_same(recorded: list[int], current: list[int]) -> bool:
    """Whether two identities are of the same file. A missing creation time is ignored."""
    (old_inode, old_ns), (inode, created_ns) = recorded, current
    return old_inode == inode and (0 in (old_ns, created_ns) or old_ns == created_ns)


def mount_id(path: Path) -> int:
    """The id of the mount that contains the path, unique until the next reboot.

    Returns 0 if it is not available, as before Linux 6.8.
    """
    buffer = _call_statx(path, _STATX_MNT_ID_UNIQUE)
    return 0 if buffer is None else int(struct.unpack_from("=Q", buffer, _MNT_ID_AT)[0])


def _creation_ns(path: Path) -> int:
    buffer = _call_statx(path, _STATX_BTIME)
    if buffer is None:
        return 0
    seconds, nanoseconds = struct.unpack_from("=qI", buffer, _BTIME_AT)
    return int(seconds * 1_000_000_000 + nanoseconds)


def _call_statx(path: Path, what: int) -> bytes | None:
    """Return the result of statx, or None unless the kernel and file system support `what`."""
    statx = _statx()
    buffer = ctypes.create_string_buffer(_STATX_BYTES)
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), 0, what, buffer) != 0:
        return None
    return buffer.raw if struct.unpack_from("=I", buffer, _MASK_AT)[0] & what else None


@cache
def _statx() -> Any:
    """Return the C library's statx, which Python does not expose, or None if it is missing."""
    try:
        function = ctypes.CDLL(None).statx
    except OSError, AttributeError:
        return None
    function.argtypes = [
        ctypes.c_int,
        ctypes.c_char_p,
        ctypes.c_int,
        ctypes.c_uint,
        ctypes.c_void_p,
    ]
    return function
