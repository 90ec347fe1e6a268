"""Records disk failures for the next process, and recognizes transient ones.

A file system that failed and was remounted loses unsynced writes without a reboot. The process may
have been unable to record the failure on that disk, or may have been killed before it noticed. The
next process therefore checks two other signs that writes may be missing:

  * A marker file in shared memory, named after the failed run. Its absence proves nothing in a
    new container, which has its own shared memory, or on a system without any. Each run therefore
    records the identity of the marker directory.
  * The mount identity. A file system that stayed mounted has all its writes. Containers and systemd
    services get their own mounts, so the kernel's entry for the file system itself is compared
    where one exists.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import time
from pathlib import Path
from typing import Any

from dynamo.osutil.file_owners import file_uid
from dynamo.storage.file_identity import mount_id

MARKER_DIR = Path("/dev/shm")
PREFIX = "dynamo-failed-"
# Maximum markers kept, since a failed store may never be opened again.
MARKERS_MAX = 100

# How long a disk may stay full before the store fails.
DISK_FULL_WAIT_S = 1.0
SPARE_BYTES = 2 << 20  # needed for reopening, in addition to the space for flushing the logs


def new_run_ids(path: Path) -> dict[str, Any]:
    """The identifiers of the run, mount and marker directory, to store for the next run."""
    with contextlib.suppress(OSError):
        _create(_id_path())
    return {"run": secrets.token_hex(8), "mount": _file_system_id(path), "markers": _directory_id()}


def mark_failed(run: dict[str, Any]) -> None:
    """Record that the disk failed during this run."""
    with contextlib.suppress(OSError):
        _drop_oldest()
    try:
        _create(_marker_path(run))
    except FileExistsError:
        pass
    except OSError:
        with contextlib.suppress(OSError):
            _id_path().unlink()  # needs neither free space nor a file descriptor


def may_have_lost_marker(last: dict[str, Any]) -> bool:
    """Whether a failure of the previous run could have left no marker for this process."""
    return not last.get("markers") or last["markers"] != _directory_id()


def clear_marker(last: dict[str, Any]) -> None:
    """Remove the previous run's marker, once its failure is recorded in the store."""
    if "run" in last:
        with contextlib.suppress(OSError):
            _marker_path(last).unlink()


def may_have_lost_writes(last: dict[str, Any], path: Path) -> bool:
    """Whether the disk failed during the previous run or has been remounted since.

    Returns False if that is unknown.
    """
    if "run" not in last:
        return False
    mount = _file_system_id(path)
    return _marker_path(last).exists() or (
        "" not in (last["mount"], mount) and last["mount"] != mount
    )


def wait_for_space(path: Path, log_bytes: int) -> bool:
    """Wait briefly until a full disk has room to flush a log, and return whether it has."""
    until_s = time.monotonic() + DISK_FULL_WAIT_S
    while shutil.disk_usage(path).free < log_bytes + SPARE_BYTES:
        if time.monotonic() > until_s:
            return False
        time.sleep(0.02)
    return True


def _marker_path(run: dict[str, Any]) -> Path:
    return MARKER_DIR / f"{PREFIX}{run['run']}"


def _id_path() -> Path:
    """An empty file that lasts as long as this user's markers, which systemd removes by owner."""
    return MARKER_DIR / f"dynamo-markers-{file_uid()}"


def _directory_id() -> str:
    """Return an id that changes when the marker directory is replaced or emptied, or ""."""
    try:
        status = _id_path().lstat()
    except OSError:
        return ""
    return f"{status.st_ino} {status.st_mtime_ns}"


def _create(file: Path) -> None:
    os.close(os.open(file, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))


def _drop_oldest() -> None:
    own = [file for file in os.scandir(MARKER_DIR) if file.name.startswith(PREFIX)]
    own.sort(key=lambda file: file.stat(follow_symlinks=False).st_mtime_ns, reverse=True)
    for file in own[MARKERS_MAX - 1 :]:
        with contextlib.suppress(OSError):
            os.unlink(file)


def _file_system_id(path: Path) -> str:
    """Return an id that changes when the file system is remounted, or "" if there is none.

    While mounted anywhere, ext4, XFS and f2fs have a sysfs entry named after the device. Its inode
    number is not reused until the next reboot.
    """
    try:
        device = path.stat().st_dev
        name = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve(True).name
        return f"entry {next(Path('/sys/fs').glob(f'*/{name}')).stat().st_ino}"
    except OSError, StopIteration:
        number = mount_id(path)
    return f"mount {number}" if number else ""
