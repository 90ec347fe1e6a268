"""Copies a file from a disk with unreadable sectors."""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path

_PAGE = 4_096
_PAGES_LOST_MAX = 256  # unreadable pages per file; beyond that, the disk is failing


def copy_readable(source: Path, target: Path) -> None:
    """Copy a file, filling unreadable parts with zeros."""
    try:
        shutil.copyfile(source, target)
        return
    except OSError as error:
        if error.errno != errno.EIO:
            raise
    size, lost = source.stat().st_size, 0
    with source.open("rb") as old, target.open("wb") as new:
        for at in range(0, size, _PAGE):
            try:
                page = os.pread(old.fileno(), _PAGE, at)
            except OSError:
                lost += 1
                if lost > _PAGES_LOST_MAX:
                    raise
                page = bytes(min(_PAGE, size - at))
            new.write(page)
