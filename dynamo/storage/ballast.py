"""A file that holds a little disk space for the time when another program has taken the rest.

The store releases that space to open its database or to commit, and then takes back what is left.
The file has no meaningful contents, so it is never synced, and errors are ignored.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

BALLAST_FILE = "ballast"


class Ballast:
    """The ballast file of one data directory."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = path / BALLAST_FILE
        self._released_bytes = 0

    def _size(self) -> int:
        try:
            return self._file.lstat().st_size
        except OSError:
            return 0

    def _open(self, flags: int) -> int:
        return os.open(self._file, flags | os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK, 0o644)

    def grow(self, size: int) -> None:
        """Extend the file to `size` bytes, or as far as the disk allows."""
        if (missing := size - self._size()) <= 0:
            return
        with suppress(OSError), open(self._open(os.O_CREAT | os.O_APPEND), "ab", 0) as file:
            # Random bytes take their space on a file system with compression too.
            file.write(os.urandom(min(missing, shutil.disk_usage(self._path).free)))

    def release(self) -> bool:
        """Free the file's space until `restore`. Return whether it had any."""
        if not (size := self._size()):
            return False
        self._released_bytes = max(size, self._released_bytes)
        with suppress(OSError):
            os.close(self._open(os.O_TRUNC))
        return True

    def restore(self) -> None:
        """Take back the released space that is still free."""
        if self._released_bytes:
            size, self._released_bytes = self._released_bytes, 0
            self.grow(size)
