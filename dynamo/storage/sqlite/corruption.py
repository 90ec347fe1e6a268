"""Checks a SQLite data directory before it is opened, and quarantines a corrupt database."""

from __future__ import annotations

import logging
import shlex
from contextlib import closing, suppress
from pathlib import Path

from dynamo.osutil.fsync import sync
from dynamo.storage.contract import QUARANTINE_DIR, StoreDamaged, StoreError
from dynamo.storage.engines import SQLITE, SQLITE_FILE, record_engine
from dynamo.storage.locking import locked
from dynamo.storage.log_position import POSITION_FILE
from dynamo.storage.losses import LOSSES_FILE
from dynamo.storage.sqlite import database

CHECK_MARKER = "verify"  # file that makes the next start check the whole database
VERIFIED_BYTES_MAX = 32 << 20  # a database of up to this size is checked in full at every start
READ_BYTES = 4 << 20  # the size of the reads that load such a database
QUARANTINED_MAX = 3  # databases; beyond that, the disk is failing and needs an operator

_WRITE_VERSION_AT = 18  # in the header of the database
# The counter is last: as long as it is present, a missing database is reported as corrupt.
_FILES = (
    *(SQLITE_FILE, database.LOG_FILE, database.INDEX_FILE),
    *(LOSSES_FILE, POSITION_FILE, database.COUNTER_FILE),
)

log = logging.getLogger("dynamo.storage")


def check_directory(path: Path) -> None:
    """Raise an error if the database in `path` is corrupt, without modifying it."""
    synced = database.synced_commits(path)
    file, marker = path / SQLITE_FILE, path / CHECK_MARKER
    size = file.stat().st_size if file.exists() else 0
    if not size:
        if synced:
            raise database.Corrupt(f"{SQLITE_FILE} is missing or empty")
        return
    with file.open("rb") as opened:
        # SQLite would open the database read-only, and report that as a permission error.
        if opened.read(_WRITE_VERSION_AT + 1)[_WRITE_VERSION_AT:] > b"\2":
            raise database.Corrupt("its header is invalid")
    if is_requested := marker.exists():
        log.warning("checking the whole store for corruption", extra={"data": {"mib": size >> 20}})
    is_small = size <= VERIFIED_BYTES_MAX
    is_cached = is_small and _load_into_page_cache(file)
    with closing(database.open_read_only(path)) as connection:
        if is_cached:  # without a memory map, the check reads each page separately, and twice
            connection.execute(f"PRAGMA mmap_size = {size}").fetchall()
        database.verify(connection, synced, is_requested or is_small)
    marker.unlink(missing_ok=True)


def _load_into_page_cache(file: Path) -> bool:
    """Read a file sequentially, and return whether all of it is readable.

    If not, it must not be mapped into memory, where a read error would kill the process.
    """
    buffer = bytearray(READ_BYTES)
    try:
        with file.open("rb", buffering=0) as opened:
            while opened.readinto(buffer):
                pass
    except OSError:
        return False
    return True


def request_check(path: Path) -> None:
    """Make the next start check the whole database."""
    with suppress(OSError):
        (path / CHECK_MARKER).touch()


def damaged_error(path: Path, error: BaseException) -> StoreDamaged:
    """The error for a corrupt database, with the remedies."""
    return StoreDamaged(
        f"{path} is corrupt: {error}. Keep it, and run `dynamo salvage {shlex.quote(str(path))} "
        "--into NEW` to recover what is readable, or `dynamo restore` to use a backup."
    )


def quarantine(path: Path) -> Path:
    """Move a corrupt database to a new subdirectory, and return it. Raises StoreError.

    No quarantined database is ever deleted, because it may have the only replica of a write.
    """
    folder = path / QUARANTINE_DIR
    candidates = (folder / f"{SQLITE}-{number + 1}" for number in range(QUARANTINED_MAX))
    target = next((each for each in candidates if not each.exists()), None)
    if target is None:
        raise StoreDamaged(
            f"{path} is corrupt, and {folder} already holds {QUARANTINED_MAX} corrupt databases. "
            "Replace the disk, or remove them to rebuild the store from the other replicas again."
        )
    try:
        with locked(path, exclusive=True):
            target.mkdir(mode=0o700, parents=True)
            record_engine(target, SQLITE)
            for name in _FILES:
                with suppress(FileNotFoundError):
                    (path / name).rename(target / name)
            (path / CHECK_MARKER).unlink(missing_ok=True)
            for directory in (target, folder, path):
                sync(directory)
    except OSError as error:
        raise StoreError(f"cannot move the corrupt database to {target}: {error}") from error
    return target
