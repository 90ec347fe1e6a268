"""Records key ranges lost to corruption in a file, until the core has handled them.

The record is synced before the repaired table replaces the original, so lost rows are never
mistaken for rows that did not exist.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

from rocksdict import Rdict

from dynamo.core.base import spaces
from dynamo.storage.repair.blocks import Gap, Unrepairable, corrupt_table, repair_table
from dynamo.storage.synced import write_synced

LOSSES_FILE = "lost.json"
REPAIRS_MAX = 100  # tables repaired per run; beyond that, the disk is failing and needs an operator

Range = tuple[int, bytes, bytes | None]  # space, and start <= key < end in it


class Losses:
    """The lost ranges that the core has not yet acknowledged with a commit."""

    __slots__ = ("_path", "_repairs", "gaps")

    def __init__(self, path: Path) -> None:
        self._path = path
        self._repairs = 0
        self.gaps: list[Gap] = []
        try:
            for start, end, stale in json.loads((path / LOSSES_FILE).read_bytes()):
                keys = [bytes.fromhex(key) for key in stale]
                self.gaps.append(Gap(bytes.fromhex(start), bytes.fromhex(end), keys))
        except FileNotFoundError:
            pass
        except ValueError:  # the file is corrupt, so any row may have been lost
            self.gaps = [Gap(b"", b"\xff", [])]

    def prepare(self, database: Rdict, why: str, near: bytes) -> tuple[str, Gap | None]:
        """Repair a copy of the table named in an error, and record any lost range.

        Returns the table's name and that range. Raises Unrepairable or an I/O error.
        """
        table = corrupt_table(why)
        if not table or self._repairs >= REPAIRS_MAX:
            raise Unrepairable(why)
        self._repairs += 1
        gap = repair_table(self._path, database, why, near)
        if gap is not None:
            self.add(gap)
        return table, gap

    def add(self, gap: Gap) -> None:
        """Record a lost range. Call this before installing the repaired table."""
        self.gaps.append(gap)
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
