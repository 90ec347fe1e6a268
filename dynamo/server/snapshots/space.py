"""Keeps the copies of a backup out of the space that nodes need.

Several nodes may copy to one disk at once, while all continue to write. The free space is therefore
checked before each part of a copy, and not only before the first.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Protocol, runtime_checkable

from dynamo.core.base import reports
from dynamo.osutil.fsync import sync_descriptor
from dynamo.server.snapshots.manifest import BackupError
from dynamo.storage.space_policy import default_reserve

COPY_BYTES = 1 << 20  # between two checks
RESERVE_FACTOR = 1.5  # leaves room for the writes that arrive during a copy
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")  # the same in all containers of a host


class NoSpace(BackupError):
    """A copy would not fit, or would use the space that a node needs."""


@runtime_checkable
class Compacts(Protocol):
    """A store that rejects writes unless its compactions have room besides the reserve."""

    def workspace_bytes(self) -> int: ...


def workspace_of(store: object) -> int:
    """Return the free space that a store needs besides its reserve. Call it between two steps."""
    return store.workspace_bytes() if isinstance(store, Compacts) else 0


def disk_id(path: Path) -> str:
    """Return an id of a path's file system, which differs from those of other machines."""
    machine = os.uname().nodename
    with suppress(OSError):
        machine = _BOOT_ID.read_text().strip()
    return f"{machine} {path.stat().st_dev}"


def describe_disk(folder: Path, data_dir: Path, workspace_bytes: int) -> reports.BackupDisk:
    """Describe the disk on which `folder` is or would be created. Raises OSError.

    Every disk keeps a reserve, because it may hold another node, or share a pool with this one.
    """
    existing = next(x for x in (folder, *folder.parents) if x.exists())
    usage, ident = shutil.disk_usage(existing), disk_id(existing)
    keep_bytes = int(default_reserve(usage.total) * RESERVE_FACTOR)
    keep_bytes += workspace_bytes if ident == disk_id(data_dir) else 0
    return {"id": ident, "free_bytes": usage.free, "keep_bytes": keep_bytes}


def require_space(folder: Path, needed_bytes: int, keep_bytes: int) -> None:
    """Raise NoSpace unless `keep_bytes` remain free after writing `needed_bytes` to `folder`."""
    free = shutil.disk_usage(folder).free
    if needed_bytes and free < needed_bytes + keep_bytes:
        raise NoSpace(reports.no_space_text(str(folder), needed_bytes, free, keep_bytes))


def copy_files(source: Path, target: Path, check_space: Callable[[int], None]) -> None:
    """Copy and sync the files of a directory. `check_space` receives the remaining bytes."""
    files = sorted(source.iterdir())
    left = sum(file.stat().st_size for file in files)
    for file in files:
        with file.open("rb") as original, (target / file.name).open("xb") as copy:
            while data := original.read(COPY_BYTES):
                check_space(left)
                left -= copy.write(data)
            copy.flush()
            sync_descriptor(copy.fileno())
