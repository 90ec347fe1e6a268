"""Descriptors that stay open between calls, although the application may close them.

A program that daemonizes forks and closes every descriptor. The same numbers then refer to its own
files, which a ring must not lock, unlock or close.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress

# The offset that marks a regular file as opened here. Its inode alone would not, because a file
# system can give the inode of a deleted file to the next new one.
MARK_OFFSET = 0x44594E

# The latest holder of each number, because a ring may open the same file under that number again.
_holders: dict[int, HeldDescriptor] = {}


class HeldDescriptor:
    """Owns a descriptor of a pipe, or of a file whose offset is not used. -1 means none."""

    def __init__(self, number: int = -1) -> None:
        self._number = number
        if number >= 0:
            with suppress(OSError):  # a pipe has no offset
                os.lseek(number, MARK_OFFSET, os.SEEK_SET)
            self._identity = _identity(number)
            _holders[number] = self

    @property
    def number(self) -> int:
        """The descriptor, or -1 if it has been closed or replaced."""
        with suppress(OSError):
            if _holders.get(self._number) is self and _identity(self._number) == self._identity:
                return self._number
        return -1

    def __bool__(self) -> bool:
        return self.number >= 0

    def close(self) -> None:
        """Close the descriptor, unless it has been closed or replaced."""
        if (number := self.number) >= 0:
            del _holders[number]
            os.close(number)
        self._number = -1


def _identity(number: int) -> tuple[int, int, int, int]:
    status = os.fstat(number)
    offset = os.lseek(number, 0, os.SEEK_CUR) if stat.S_ISREG(status.st_mode) else 0
    return status.st_dev, status.st_ino, stat.S_IFMT(status.st_mode), offset
