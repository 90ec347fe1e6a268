"""The directory of a fetched backup: its verified parts, its drafts and its lock.

DIR/n1/                        a part: one node's backup, fetched and verified
    n2.part/id                 a draft, and the description of the backup that n2 holds for it
    incomplete.before-1/n1/    a part of an earlier run that did not finish
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from dynamo.core.base import reports
from dynamo.osutil.fsync import make_directory, sync, write_synced
from dynamo.server.snapshots.manifest import DATA, PART, BackupError, CannotCheck, read_manifest

FILE_NAME = re.compile(rf"({DATA}/)?\w[\w.-]*")  # of a file in a part
ID_FILE = "id"
INCOMPLETE = "incomplete.before-"  # every release skips this name when it looks for nodes


@contextmanager
def locked(directory: Path, shared: bool = False) -> Iterator[None]:
    """Keep other commands from changing a directory. Raises BackupError or OSError."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BackupError(f"another command is writing to {directory}") from None
        except OSError:  # the file system has no locks; the checksums still detect any mixture
            pass
        yield
    finally:
        os.close(descriptor)


def draft_of(part: Path) -> Path:
    """Where a part is collected until it has been verified."""
    return part.with_name(part.name + PART)


def read_parts(directory: Path, strict: bool = False) -> dict[str, reports.BackupNote]:
    """Return the note of each node's backup that has a readable one.

    With `strict`, raise CannotCheck if this machine cannot read one of them.
    """
    notes = {}
    for path in sorted(directory.iterdir()):
        if not path.name.endswith(PART):
            try:
                notes[path.name] = read_manifest(path)
            except BackupError as error:
                if strict and isinstance(error, CannotCheck):
                    raise
    return notes


def read_drafts(directory: Path) -> dict[str, reports.HeldBackup]:
    """Return the backup that each draft is a copy of, if that is known."""
    drafts = {}
    for path in sorted(directory.glob(f"*{PART}")):
        with suppress(OSError, ValueError):
            held = msgspec.json.decode((path / ID_FILE).read_bytes(), type=reports.HeldBackup)
            drafts[path.name.removesuffix(PART)] = held
    return drafts


def begin_draft(part: Path, held: reports.HeldBackup) -> None:
    """Empty a part's draft. The directory itself stays, because it may be locked."""
    draft = draft_of(part)
    make_directory(draft)
    for path in sorted(draft.iterdir(), key=Path.is_dir):  # the id goes before the data
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
    try:
        make_directory(draft / DATA)
        write_synced(draft / ID_FILE, msgspec.json.encode(held))
    except OSError:  # nothing would recognise it without its id
        for folder in (draft / DATA, draft):
            with suppress(OSError):
                folder.rmdir()
        raise


def publish(part: Path) -> None:
    """Give a verified draft its final name."""
    draft_of(part).rename(part)
    (part / ID_FILE).unlink()
    sync(part.parent)


def move_incomplete(directory: Path, names: Iterable[str]) -> Path:
    """Move the parts of an incomplete run into a new subdirectory, and return that."""
    number = 1
    while (target := directory / f"{INCOMPLETE}{number}").exists():
        number += 1
    make_directory(target)
    for name in names:
        (directory / name).rename(target / name)
    sync(target)
    return target
