"""Takes the tables of a new backup from the earlier backups next to it.

A table is identified by its checksum and size, because a restored or replaced store uses the same
names again. Only fetched backups are sources: the others may be links to a running node's tables.
"""

from __future__ import annotations

import stat
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from dynamo.core.base import reports
from dynamo.operations.backups import directory as parts
from dynamo.operations.backups.table_checks import TableChecks
from dynamo.osutil.file_owners import Owner
from dynamo.server.snapshots.checksums import is_table
from dynamo.server.snapshots.manifest import snapshot_ms
from dynamo.storage.contract import is_machine_fault

_Content = tuple[str, int]  # a checksum and a size


class _Source(NamedTuple):
    """A table of an earlier backup."""

    path: Path
    is_draft: bool  # it may be incomplete


class EarlierTables:
    """The tables of the backups in some directories. Any thread may call its methods.

    `uids` are the owners of the new drafts. On a file share, they may differ from this user.
    """

    def __init__(
        self, directories: list[Path], checksums: TableChecks, uids: Collection[int]
    ) -> None:
        self._checksums, self._uids = checksums, uids
        self._ignored = ""  # describes the last directory or table of another user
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
            if directory.name != "lost+found" and self._is_own(directory, stat.S_IFDIR):
                for name, note in parts.read_parts(directory).items():
                    yield directory / name, note, False
                for name, held in parts.read_drafts(directory).items():
                    yield parts.draft_of(directory / name), held, True

    def _is_own(self, path: Path, kind: int) -> bool:
        """Another user could change a linked table later, or claim that it was decoded."""
        status = path.lstat()
        if stat.S_IFMT(status.st_mode) != kind:
            return False
        if status.st_uid not in self._uids:
            user = Owner(status.st_uid, status.st_gid).user
            self._ignored = f"; {path} was ignored, because it belongs to another user ({user})"
        return status.st_uid in self._uids

    def explain_no_reuse(self) -> str:
        """Return why `find` has returned no table."""
        if any(not x.is_draft for sources in self._sources.values() for x in sources):
            return f"earlier backups have no usable table in common with this one{self._ignored}"
        return f"no fetched backup with tables was found next to this one{self._ignored}"

    def is_decoded(self, file: reports.BackupFile) -> bool:
        """Whether the rows of a table with this checksum were found intact."""
        return _content(file) in self._decoded

    def find(self, expected: reports.BackupFile) -> Path | None:
        """Return a table that has just been read and matches a checksum, if there is one."""
        for path, is_draft in self._sources.get(_content(expected), ()):
            try:
                if not self._is_own(path, stat.S_IFREG):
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
