"""Checks what a fetch has taken from the directories next to its own, and what it has deleted."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from tests.operations.backups.catalog import (
    BOUNDED,
    DAMAGE_NAMED,
    LINKED,
    RETAINED,
    Result,
    parts_of,
    require,
)


class Table(NamedTuple):
    """A table that a part lists."""

    path: Path
    checksum: str
    inode: int
    is_intact: bool


def _note_of(part: Path) -> dict:
    try:
        return json.loads((part / "backup.json").read_text())
    except ValueError:
        return {}


def tables_of(directory: Path) -> list[Table]:
    tables = []
    for part in parts_of(directory):
        for name, file in _note_of(part).get("files", {}).items():
            if name.endswith(".sst") and (path := part / name).exists():
                is_intact = sha256(path.read_bytes()).hexdigest() == file["sha256"]
                tables.append(Table(path, file["sha256"], path.stat().st_ino, is_intact))
    return tables


def names_in(directory: Path) -> set[str]:
    return {part.name for part in parts_of(directory)}


def is_incomplete(directory: Path) -> bool:
    members = {name for part in parts_of(directory) for name in _note_of(part).get("members", ())}
    return not members or not members <= names_in(directory)


class Neighbours:
    """The other directories next to `directory`, before a command."""

    def __init__(self, directory: Path, counts: Counter[str]) -> None:
        self._directory, self._counts = directory, counts
        others = [path for path in directory.parent.glob("b*") if path != directory]
        self._is_new = not directory.exists()
        self._tables = [table for path in others for table in tables_of(path)]
        self._failed = {path: names_in(path) for path in others if is_incomplete(path)}

    def check_reuse(self, result: Result, is_full: bool) -> None:
        """Check the tables of a successful fetch into a new directory."""
        if result.code or not self._is_new:
            return
        named, reused_bytes = {*map(Path, result.json["damaged"])}, 0
        require(not any(x.is_intact and x.path in named for x in self._tables), DAMAGE_NAMED, named)
        for table in tables_of(self._directory):
            earlier = [x for x in self._tables if x.checksum == table.checksum]
            intact = {x.inode for x in earlier if x.is_intact}
            if is_full:
                require(table.path.stat().st_nlink == 1, LINKED, f"{table.path} is shared")
                self._counts["independent table"] += bool(intact)
            elif intact:
                # A draft may have had another copy.
                is_linked = table.inode in intact or result.json["reused_bytes"]
                require(is_linked, LINKED, f"{table.path} was transferred again")
                self._counts["linked table"] += table.inode in intact
                reused_bytes += table.path.stat().st_size
            elif earlier and not any(self._directory.parent.glob("*/*.part")):
                unnamed = {x.path for x in earlier if x.path.exists()} - named
                require(not unnamed, DAMAGE_NAMED, unnamed)
                self._counts["damaged table fetched again"] += 1
        if "No space" not in result.out and not self._failed:
            require(result.json["reused_bytes"] == reused_bytes, LINKED, result.out)

    def check_failed_runs(
        self, result: Result, keep: int, lacked_space: bool, order: Callable[[Path], int]
    ) -> None:
        """Check that `--keep` has deleted the failed runs that it should, and no others.

        `order` returns when a directory was last attempted.
        """
        if not keep or result.code not in (0, 5):
            return
        deleted = [path for path in self._failed if not path.exists()]
        self._counts["failed run deleted for space"] += lacked_space and bool(deleted)
        self._counts["failed run deleted"] += not lacked_space and bool(deleted)
        left = [path for path in self._directory.parent.glob("b*") if names_in(path)]
        if result.code and not lacked_space:
            for path in deleted:
                later = [names_in(x) for x in left if order(x) > order(path)]
                only = self._failed[path].difference(*later)
                lost = only & {*result.json["missing"]}  # the others have left the ring
                require(not lost, RETAINED, f"{path.name} had the newest backup of {lost}")
        if result.json["nodes"] and not result.json["resumed"]:
            excused = (
                "before",
                "of some nodes",
                "enough room",
                "lost since",
                "newest backup of",
                "examined",
                "other files",
                "keep.txt",
                "newer",
            )
            kept = result.json["kept"]
            plain = [x for x in left if is_incomplete(x) and x != self._directory]
            plain = [x for x in plain if not any(why in kept.get(str(x), "") for why in excused)]
            require(len(plain) <= keep, BOUNDED, kept)
