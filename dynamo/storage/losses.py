"""Records key ranges lost to corruption in a file, until the core has handled them.

The record is synced before the repaired table replaces the original, so lost rows are never
mistaken for rows that did not exist.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from dynamo.core.base import spaces
from dynamo.osutil.fsync import write_synced

LOSSES_FILE = "lost.json"
# The spaces with store and ring metadata. A running node would not notice a loss in them.
METADATA_SPACES = (spaces.META, spaces.RING)

Range = tuple[int, bytes, bytes | None]  # space, and start <= key < end in it
LossListener = Callable[[int, bytes, bytes | None], None]  # takes a `Range`


class Gap(NamedTuple):
    """A range of storage keys, start <= key < end, in which rows were lost.

    `stale` lists keys whose latest version was lost, exposing an older one.
    """

    start: bytes
    end: bytes
    stale: list[bytes]


class Losses:
    """The lost ranges that the core has not yet acknowledged with a commit."""

    __slots__ = ("_listener", "_path", "gaps", "is_reported")

    def __init__(self, path: Path) -> None:
        self._path = path
        self._listener: LossListener | None = None
        self.is_reported = False  # if so, the next synced commit settles them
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

    def include_metadata(self) -> bool:
        return any(map(is_metadata, self.gaps))

    def report_to(self, listener: LossListener) -> None:
        """Register the listener, and report the ranges that are already recorded."""
        self._listener = listener
        for gap in self.gaps:
            self.report(gap)

    def report(self, gap: Gap) -> None:
        if self._listener is None:
            return
        for space, start, end in ranges(gap):
            if space not in METADATA_SPACES:
                self._listener(space, start, end)
        self.is_reported = True

    def begin_commit(self) -> None:
        """Call this before a commit that holds the core's response to the reported ranges."""
        self.is_reported = False

    def end_commit(self, synced: bool) -> None:
        """Settle the ranges, unless that commit has found more or is not on disk."""
        if synced and not self.is_reported:
            self.clear()
        else:
            self.is_reported = True  # the core's response to some losses is not durable yet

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


def is_metadata(gap: Gap) -> bool:
    return any(space in METADATA_SPACES for space, _, _ in ranges(gap))
