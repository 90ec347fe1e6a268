"""Records key ranges lost to corruption in a file, until the core has handled them.

The record is synced before the repaired table replaces the original, so lost rows are never
mistaken for rows that did not exist.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dynamo.core.base import spaces
from dynamo.fsync import write_synced

LOSSES_FILE = "lost.json"

Range = tuple[int, bytes, bytes | None]  # space, and start <= key < end in it


class Gap(NamedTuple):
    """A range of storage keys, start <= key < end, in which rows were lost.

    `stale` lists keys whose latest version was lost, exposing an older one.
    """

    start: bytes
    end: bytes
    stale: list[bytes]


class Losses:
    """The lost ranges that the core has not yet acknowledged with a commit."""

    __slots__ = ("_path", "gaps")

    def __init__(self, path: Path) -> None:
        self._path = path
        self.gaps: list[Gap] = []
        try:
            for start, end, stale in json.loads((path / LOSSES_FILE).read_bytes()):
                keys = [bytes.fromhex(key) for key in stale]
                self.gaps.append(Gap(bytes.fromhex(start), bytes.fromhex(end), keys))
        except FileNotFoundError:
            pass
        except ValueError:  # the file is corrupt, so any row may have been lost
            self.gaps = [Gap(b"", b"\xff", [])]

    def add(self, *gaps: Gap) -> None:
        """Record lost ranges. Call this before installing a repaired table."""
        self.gaps += gaps
        entries = [
            [gap.start.hex(), gap.end.hex(), [key.hex() for key in gap.stale]] for gap in self.gaps
        ]
        write_synced(self._path / LOSSES_FILE, json.dumps(entries))

    def clear(self) -> None:
        """Forget the ranges, once the core's reaction to them is on disk."""
        self.gaps.clear()
        (self._path / LOSSES_FILE).unlink(missing_ok=True)


def ranges(gap: Gap) -> Iterator[Range]:
    """Split a lost range by key space."""
    for space in spaces.ALL:
        first, beyond = bytes([space]), bytes([space + 1])
        if gap.start < beyond and gap.end > first:
            start = gap.start[1:] if gap.start > first else b""
            yield space, start, gap.end[1:] if gap.end < beyond else None
