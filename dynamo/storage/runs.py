"""Determines how the previous run of a store ended, and records this run for the next.

Each run writes a row, which `close` marks as clean. Two files can be read before the store is
opened: the machine's boot id, and a disk failure marker. Because a failing disk may reject that
marker, it is also kept elsewhere (`failures`).
"""

from __future__ import annotations

import contextlib
import json
import os
from functools import cache
from pathlib import Path
from typing import Any

from dynamo.osutil.fsync import write_synced
from dynamo.storage import failures
from dynamo.storage.file_identity import identity_of, is_same

FAILURE_MARKER = "failed"
BOOT_ID_FILE = "system"

FLAGS = ("fresh", "unclean", "outrun", "undeleted")


class StoreRun:
    """One run of a store, with the flags that describe the data it found (see `Store`)."""

    __slots__ = (
        "_identifiers",
        "_last",
        "_path",
        "durability",
        "flags_pending",
        "fresh",
        "outrun",
        "unclean",
        "undeleted",
    )

    def __init__(
        self,
        path: Path,
        durability: str,
        last: dict[str, Any],
        created: bool,
        *,
        lost_rows: bool,
        repaired: bool,
    ) -> None:
        """`last` is the row left by the previous run. The keywords are results of recovery."""
        self._path = path
        self._last = last
        self.durability = durability
        place, identity = marker_status(path), directory_identity(path)
        self._identifiers = {
            "place": place,
            "born": identity,
            "system": boot_id(),
            **failures.new_run_ids(path),
        }
        self.fresh = created or bool(last.get("fresh"))
        was_unclean = not created and (
            _may_have_lost_acknowledged(path, last) or _is_copy(last, place, identity)
        )
        self.unclean = was_unclean or lost_rows
        self.outrun = not created and may_have_lost_unsynced(path, last)
        self.undeleted = bool(last.get("undeleted")) or repaired
        # Flags that no commit has acted on yet.
        self.flags_pending = self.fresh or self.unclean or self.outrun or self.undeleted

    def row(self, clean: bool, pending: bool) -> bytes:
        """The row for the next run. `pending` includes the flags, if no commit has acted
        on them.
        """
        flags = {name: pending and getattr(self, name) for name in FLAGS}
        run = {"durability": self.durability, "clean": clean, **self._identifiers, **flags}
        return json.dumps(run).encode()

    def begin(self) -> None:
        """Reset the external markers, once the run's row is on disk."""
        with contextlib.suppress(OSError):
            (self._path / FAILURE_MARKER).unlink()
        failures.clear_marker(self._last)
        with contextlib.suppress(OSError):  # only decorates the message of StoreLocked
            (self._path / "pid").write_text(f"{os.getpid()}\n")
        with contextlib.suppress(OSError):
            (self._path / BOOT_ID_FILE).write_text(f"{boot_id()}\n{json.dumps(self._identifiers)}")

    def settle_flags(self) -> None:
        """Record that the node's response to the flags has been written."""
        self.flags_pending = False

    def fail(self) -> None:
        """Record a disk failure."""
        with contextlib.suppress(OSError):
            (self._path / FAILURE_MARKER).touch()
        failures.mark_failed(self._identifiers)


def may_have_torn_log(path: Path) -> bool:
    """Whether unsynced pages of the log may be missing. Call this before opening the database."""
    try:
        return _may_have_lost_cache(path, *_read_boot_file(path))
    except OSError, ValueError:
        return True  # corrupt, or written by a version without this file


def last_run_id(path: Path) -> str:
    """The id of the latest run that has begun in a directory, or "" if it is unknown."""
    try:
        return str(_read_boot_file(path)[1].get("run", ""))
    except OSError, ValueError:
        return ""


def _read_boot_file(path: Path) -> tuple[str, dict[str, Any]]:
    boot, _, identifiers = (path / BOOT_ID_FILE).read_text().partition("\n")
    return boot, json.loads(identifiers or "{}")


def may_have_lost_unsynced(path: Path, last: dict[str, Any]) -> bool:
    """Whether the run that left this row may have lost unsynced writes.

    They survive a process crash, but not necessarily a machine crash or disk failure.
    """
    if last.get("outrun"):
        return True
    if last.get("clean") or "system" not in last:  # the oldest stores synced every write
        return False
    return _may_have_lost_cache(path, last["system"], last)


def _may_have_lost_cache(path: Path, last_boot: str, last: dict[str, Any]) -> bool:
    """Whether a reboot, a remount or a disk failure since the last run cannot be ruled out."""
    if last_boot != boot_id() or not last_boot or (path / FAILURE_MARKER).exists():
        return True
    return failures.may_have_lost_marker(last) or failures.may_have_lost_writes(last, path)


def _may_have_lost_acknowledged(path: Path, last: dict[str, Any]) -> bool:
    """Whether the run that left this row may have lost acknowledged writes.

    At "interval", they were passed to the operating system, which keeps them if only the process
    crashed. Treating that as a loss would keep a large store from serving reads for minutes.

    A flag that was never acted on carries over. After a crash at "interval", a start at "fsync" and
    another crash before the first commit, the next start must still learn of the first crash.
    """
    if last.get("unclean"):
        return True
    if last.get("clean") or last.get("durability") == "fsync":
        return False
    return "system" not in last or may_have_lost_unsynced(path, last)


def _is_copy(last: dict[str, Any], place: list[int], identity: list[list[int]]) -> bool:
    """Whether this directory is a copy of the one in which the previous run took place.

    A different ctime alone proves nothing, because it changes with a file's owner, mode and links.
    The oldest stores recorded nothing else. A hard-linked copy shares its files, but not the
    directory itself.
    """
    if last.get("place", place) == place:
        return False
    known = last.get("born")
    return known is None or not all(map(is_same, known, identity, strict=False))


@cache
def boot_id() -> str:
    """The machine's boot id, or "" if it is not available."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def _marker_file(path: Path) -> Path:
    """Return the marker file, which is never modified after its creation."""
    file = path / "place"
    if not file.exists():
        write_synced(file, "Tells a copy of this directory from the original; leave it alone.\n")
    return file


def marker_status(path: Path) -> list[int]:
    """The marker's inode and ctime. While both are unchanged, the directory is not a copy."""
    status = _marker_file(path).stat()
    return [status.st_ino, status.st_ctime_ns]


def directory_identity(path: Path) -> list[list[int]]:
    """The identity that distinguishes this directory from a copy."""
    return [identity_of(_marker_file(path)), identity_of(path)]
