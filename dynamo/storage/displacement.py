"""Detects that a data directory was replaced or restored while its store is open.

The engines keep their files open, so later writes would be acknowledged into files that the next
start does not read. They also create and delete files by name, which would damage the replacement.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from dynamo.storage.runs import BOOT_ID_FILE


class DisplacementCheck:
    """Compares a directory with its state at the start of the run."""

    def __init__(self, path: Path, names: Iterable[str]) -> None:
        """`names` are files that the engine never replaces while it runs."""
        self._path = path
        self._inodes: dict[str, int] = {}
        # Each run rewrites this file, so a backup that is copied over the directory changes it.
        self._marker = os.path.join(path, BOOT_ID_FILE)
        self._contents = b""
        self._modified_ns = 0
        for name in (".", *names):
            self._inodes[os.path.join(path, name)] = (path / name).stat().st_ino
        with suppress(OSError):  # a full disk may have prevented its creation
            self._modified_ns = os.stat(self._marker).st_mtime_ns
            self._contents = Path(self._marker).read_bytes()

    def is_displaced(self, thoroughly: bool) -> bool:
        """Whether other files are at the path. A missing or inaccessible path does not count.

        Unless `thoroughly` is set, this usually takes one system call.
        """
        try:
            if self._contents:
                modified_ns = os.stat(self._marker).st_mtime_ns
                if modified_ns != self._modified_ns:
                    if Path(self._marker).read_bytes() != self._contents:
                        return True
                    self._modified_ns = modified_ns
                elif not thoroughly:
                    return False
            return any(os.stat(file).st_ino != inode for file, inode in self._inodes.items())
        except FileNotFoundError:
            return self._path.is_dir()
        except OSError:
            return False
