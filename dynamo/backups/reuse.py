"""Takes the tables of a new backup from the earlier backups next to it.

A table is identified by its checksum and size, because a restored or replaced store uses the same
names again. Only fetched backups are sources: the others may be links to a running node's tables.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from dynamo.backups import directory as parts
from dynamo.backups.table_checks import TableChecks
from dynamo.core.base import reports
from dynamo.ownership import file_uid
from dynamo.server.backups.checksums import is_table
from dynamo.server.backups.manifest import snapshot_ms
from dynamo.storage.contract import is_machine_fault

_Content = tuple[str, int]  # a checksum and a size


class _Source(NamedTuple):
    """A table of an earlier backup."""

    path: Path
    is_draft: bool  # it may be incomplete


class EarlierTables:
    """The tables of the backups in some directories. Any thread may call its methods."""

    def __init__(self, directories: list[Path], checksums: TableChecks) -> None:
        self._checksums, self._uid = checksums, file_uid()
        self._sources: dict[_Content, list[_Source]] = {}  # the newest first
        self._decoded: set[_Content] = set()  # an earlier command has checked their rows
        self.damaged: set[Path] = set()  # the tables that do not match their checksums
        found = [part for directory in directories for part in self._parts_in(directory)]
        for folder, note, is_draft in sorted(found, key=lambda part: -snapshot_ms(part[1])):
            checksums.learn(note)
            for name, file in note.get("files", {}).items():
                if is_table(name) and parts.FILE_NAME.fullmatch(name):
                    content = _content(file)
                    self._sources.setdefault(content, []).append(_Source(folder / name, is_draft))
                    if note.get("rows_checked") and not is_draft:
                        self._decoded.add(content)

    def _parts_in(self, directory: Path) -> Iterator[tuple[Path, reports.BackupNote, bool]]:
        """Yield the folder and note of each part and draft, and whether it is a draft."""
        with suppress(OSError):
            if self._is_own(directory.lstat(), stat.S_IFDIR):
                for name, note in parts.read_parts(directory).items():
                    yield directory / name, note, False
                for name, held in parts.read_drafts(directory).items():
                    yield parts.draft_of(directory / name), held, True

    def _is_own(self, status: os.stat_result, kind: int) -> bool:
        """Another user could change a linked table later, or claim that it was decoded."""
        return stat.S_IFMT(status.st_mode) == kind and status.st_uid == self._uid

    def is_decoded(self, file: reports.BackupFile) -> bool:
        """Whether the rows of a table with this checksum were found intact."""
        return _content(file) in self._decoded

    def find(self, expected: reports.BackupFile) -> Path | None:
        """Return a table that has just been read and matches a checksum, if there is one."""
        for path, is_draft in self._sources.get(_content(expected), ()):
            try:
                if not self._is_own(path.lstat(), stat.S_IFREG):
                    continue
                if self._checksums.matches(path, expected):
                    return path
            except OSError as error:
                if isinstance(error, FileNotFoundError) or is_machine_fault(error):
                    continue
            if not is_draft:
                self.damaged.add(path)
        return None


def directories_next_to(directory: Path) -> list[Path]:
    """Return a directory and those beside it, or only itself if they cannot be listed."""
    try:
        return sorted(directory.resolve().parent.iterdir())
    except OSError:
        return [directory]


def _content(file: reports.BackupFile) -> _Content:
    return file["sha256"], file["bytes"]
