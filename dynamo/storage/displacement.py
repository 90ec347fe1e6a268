"""Detects that a data directory was deleted, replaced or restored while its store is open.

The engines keep their files open, so later writes would be acknowledged into files that the next
start does not read. They also create and delete files by name, which would damage a replacement.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from dynamo.storage.runs import BOOT_ID_FILE

# How long a database may remain in a directory that has lost another file. Within this time, the
# directory may be in the process of being deleted. After it, the database may be a restored one.
DELETION_S = 1.0


class DisplacementCheck:
    """Compares a directory with its state at the start of the run."""

    def __init__(self, path: Path, names: Iterable[str], database_file: str) -> None:
        """`names` are files that the engine never replaces while it runs.

        Every database of the engine has a `database_file`, even a restored one.
        """
        self.missing = ""  # the path of the directory or of a file in it, while that is missing
        self._path = path
        self._database_file = os.path.join(path, database_file)
        self._deadline_s: float | None = None
        self._inodes = {str(x): x.stat().st_ino for x in (path, *(path / name for name in names))}
        # Each run rewrites this file, so a backup that is copied over the directory changes it.
        self._marker = os.path.join(path, BOOT_ID_FILE)
        self._contents = b""
        self._modified_ns = 0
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
        except FileNotFoundError:
            return self._compare_files(missing=self._marker)
        except OSError:
            return False
        return self._compare_files(missing="")

    def _compare_files(self, missing: str) -> bool:
        for file, inode in reversed(self._inodes.items()):  # a missing directory takes precedence
            try:
                if os.stat(file).st_ino != inode:
                    return True
            except FileNotFoundError:
                missing = file
            except OSError:
                return False
        self.missing = missing
        if not missing or not os.path.exists(self._database_file):
            self._deadline_s = None
            return False
        if self._deadline_s is None:
            self._deadline_s = time.monotonic() + DELETION_S
        return time.monotonic() >= self._deadline_s

    def describe_missing(self) -> str:
        """Return what is missing and why, as a clause about the node, or ""."""
        if not self.missing:
            return ""
        cause = "was deleted or moved, probably by a clean-up job or by hand"
        if self.missing == str(self._path):
            return f"its data directory is missing ({self._path} {cause})"
        return f"its data directory is incomplete ({self.missing} {cause})"
