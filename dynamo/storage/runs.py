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

from dynamo.storage import failures
from dynamo.storage.file_identity import birth_of, is_same

FAILED = "failed"
SYSTEM = "system"

VERDICTS = ("fresh", "unclean", "outrun", "undeleted")


class Run:
    """One run of a store, with the flags that describe the data it found (see `Store`)."""

    __slots__ = (
        "_about",
        "_last",
        "_path",
        "durability",
        "fresh",
        "outrun",
        "unclean",
        "undeleted",
    )

    def __init__(self, path: Path, durability: str, last: dict[str, Any], created: bool) -> None:
        """`last` is the row left by the previous run."""
        self._path = path
        self._last = last
        self.durability = durability
        place, born = place_of(path), births_of(path)
        self._about = {
            "place": place,  # for earlier versions
            "born": born,
            "system": system(),
            **failures.begin(path),
        }
        self.fresh = created or bool(last.get("fresh"))
        self.unclean = not created and (_ended_badly(last) or _is_copy(last, place, born))
        self.outrun = not created and may_lack_written(path, last)
        self.undeleted = bool(last.get("undeleted"))

    def row(self, clean: bool, pending: bool) -> bytes:
        """The row for the next run. `pending` includes the flags, if no commit has acted
        on them.
        """
        verdicts = {name: pending and getattr(self, name) for name in VERDICTS}
        run = {"durability": self.durability, "clean": clean, **self._about, **verdicts}
        return json.dumps(run).encode()

    def begin(self) -> None:
        """Reset the external markers, once the run's row is on disk."""
        with contextlib.suppress(OSError):
            (self._path / FAILED).unlink()
        failures.forget(self._last)
        with contextlib.suppress(OSError):  # only decorates the message of StoreLocked
            (self._path / "pid").write_text(f"{os.getpid()}\n")
        with contextlib.suppress(OSError):
            (self._path / SYSTEM).write_text(f"{system()}\n{json.dumps(self._about)}")

    def fail(self) -> None:
        """Record a disk failure."""
        with contextlib.suppress(OSError):
            (self._path / FAILED).touch()
        failures.note(self._about)


def log_may_end(path: Path) -> bool:
    """Whether unsynced pages of the log may be missing. Call this before opening the database."""
    try:
        known, _, about = (path / SYSTEM).read_text().partition("\n")
        lacks = known != system() or (path / FAILED).exists()
        return lacks or failures.may_lack(json.loads(about or "{}"), path)
    except (OSError, ValueError):
        return True  # corrupt, or written by a version without this file


def may_lack_written(path: Path, last: dict[str, Any]) -> bool:
    """Whether the run that left this row may have lost unsynced writes.

    They survive a process crash, but not necessarily a machine crash or disk failure.
    """
    if last.get("outrun"):
        return True
    if last.get("clean") or "system" not in last:  # earlier versions synced every write
        return False
    if last["system"] != system() or not system() or (path / FAILED).exists():
        return True
    return failures.may_lack(last, path)


def _ended_badly(last: dict[str, Any]) -> bool:
    """Whether the run that left this row may have lost acknowledged writes.

    A flag that was never acted on carries over. After a crash at "interval", a start at "fsync" and
    another crash before the first commit, the next start must still learn of the first crash.
    """
    lost = not last.get("clean") and last.get("durability") != "fsync"
    return bool(lost or last.get("unclean"))


def _is_copy(last: dict[str, Any], place: list[int], born: list[list[int]]) -> bool:
    """Whether this directory is a copy of the one in which the previous run took place.

    A different ctime alone proves nothing, because it changes with a file's owner, mode and links.
    Earlier versions recorded nothing else. A hard-linked copy shares its files, but not the
    directory itself.
    """
    if last.get("place", place) == place:
        return False
    known = last.get("born")
    return known is None or not all(map(is_same, known, born))


@cache
def system() -> str:
    """The machine's boot id, or "" if it is not available."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def _mark(path: Path) -> Path:
    """Return the marker file, which is never modified after its creation."""
    file = path / "place"
    if not file.exists():
        file.write_text("Tells a copy of this directory from the original; leave it alone.\n")
    return file


def place_of(path: Path) -> list[int]:
    """The directory identity that earlier releases used to detect copies."""
    found = _mark(path).stat()
    return [found.st_ino, found.st_ctime_ns]


def births_of(path: Path) -> list[list[int]]:
    """The identity that distinguishes this directory from a copy."""
    return [birth_of(_mark(path)), birth_of(path)]
