"""Opens a RocksDB data directory, and explains why that failed.

rocksdict raises a bare Exception for every failure, so errors are classified by the text that
RocksDB 9 produces. Unrecognized text becomes a plain StoreError.

Corruption loses only the unreadable data. These recovery modes are tried in order:

    normal              tolerates a torn, unacknowledged write at the end of the log, and corrects
                        single flipped bits in tables
    point in time       replays the log up to its first fault. Used after a machine crash, when
                        unsynced pages may be missing anywhere in the log
    skip corrupt        skips corrupt log records
    repair              rebuilds the manifest, without tables whose index is unreadable

Corrupt table blocks are found later, when they are read, and handled by `blocks`.
"""

from __future__ import annotations

import logging
import os
import shlex
import shutil
from pathlib import Path
from typing import NamedTuple

from rocksdict import DBRecoveryMode, Rdict

from dynamo.osutil.fsync import replace_synced
from dynamo.storage.contract import (
    MACHINE_ERRORS,
    StoreDamaged,
    StoreError,
    StoreMismatch,
)
from dynamo.storage.database import (
    LOG_HEADER_BYTES,
    POINT_IN_TIME,
    SKIP_CORRUPT,
    TOLERATE_TORN_TAIL,
    is_unlocked,
    log_files,
    open_rocksdb,
)
from dynamo.storage.locking import locked_error, prepare_directory
from dynamo.storage.losses import Gap, Losses
from dynamo.storage.repair import manifest
from dynamo.storage.repair.bit_flips import repair_log
from dynamo.storage.repair.blocks import BLOCKS_MAX, fix_bit_flips

log = logging.getLogger("dynamo.storage")


class Opened(NamedTuple):
    """An open database, and recovery losses that are not yet recorded
    (`manifest.clear_loss_marker`).
    """

    database: Rdict
    log_truncated: bool  # acknowledged writes may be missing
    repaired: bool  # deleted rows may also have reappeared


def open_database(path: Path, log_may_be_torn: bool, cache_bytes: int | None = None) -> Opened:
    """Open or create the database in `path` and lock it. Raises StoreError.

    `log_may_be_torn` says that unsynced pages of the write-ahead log may be missing.
    """
    prepare_directory(path)
    try:
        return _recover(path, log_may_be_torn, cache_bytes)
    except OSError as error:
        raise StoreError(f"cannot open the data directory {path}: {error}") from error


def _recover(path: Path, log_may_be_torn: bool, cache_bytes: int | None) -> Opened:
    why = manifest.repair_reason(path)
    database = None
    if not why:
        for log_file in log_files(path)[-1:]:
            if log_file.stat().st_size and is_unlocked(path):
                repair_log(log_file, last_only=True)
        database, why = _open_normally(path, cache_bytes)
        if database is None:
            mode = POINT_IN_TIME if log_may_be_torn else SKIP_CORRUPT
            database = _open_skipping_corruption(path, mode, why, cache_bytes)
    if database is None:
        database = _repair(path, why, cache_bytes)
    losses = manifest.recorded_losses(path)
    return Opened(database, bool(losses), "tables" in losses)


def _open_normally(path: Path, cache_bytes: int | None) -> tuple[Rdict | None, str]:
    """Open the database, correcting flipped bits if needed. On failure, return the reason."""
    for _ in range(BLOCKS_MAX):
        lacks_log = manifest.lacks_log(path) or any(map(_lacks_beginning, log_files(path)))
        with manifest.tables_held(path) as held:
            try:
                database = open_rocksdb(path, TOLERATE_TORN_TAIL, cache_bytes=cache_bytes)
            except Exception as error:
                why = str(error)
                if not manifest.is_corruption(why):
                    raise opening_error(path, why) from error
            else:
                if lacks_log:
                    log.error("a write-ahead log or the manifest is missing some writes")
                    manifest.record_loss(path, "log")
                unlisted = manifest.unlisted_tables(held, database)
                if not unlisted:
                    return database, ""
                database.close()
                manifest.restore_tables(path, unlisted)
                why = "the manifest does not list the latest tables"
                return _repair(path, why, cache_bytes), ""
        try:
            if not fix_bit_flips(path, why):
                break
        except OSError as error:
            raise opening_error(path, f"{why}; {error}") from error
    return None, why


def _lacks_beginning(log_file: Path) -> bool:
    """Whether a log was truncated and then appended to. RocksDB silently skips the zeros."""
    try:
        with log_file.open("rb") as file:
            return not any(file.read(LOG_HEADER_BYTES)) and bool(file.read().strip(b"\0"))
    except OSError:
        return False  # opening reports it


def reopen_database(path: Path, cache_bytes: int | None = None) -> Rdict:
    """Reopen a database that was just closed. Raises StoreError if recovery lost data."""
    database, why = _open_normally(path, cache_bytes)
    if database is not None and not manifest.recorded_losses(path):
        return database
    if database is not None:
        database.close()
    raise StoreError(why or "tables are missing")


def _repair(path: Path, why: str, cache_bytes: int | None) -> Rdict:
    try:
        behind = manifest.repair(path, why)
        if behind is not None:
            Losses(path).add(Gap(behind, b"\xff", []))
        return open_rocksdb(path, SKIP_CORRUPT, cache_bytes=cache_bytes)
    except Exception as error:
        raise opening_error(path, f"{why}; {error}") from error


def _open_skipping_corruption(
    path: Path, mode: DBRecoveryMode, why: str, cache_bytes: int | None
) -> Rdict | None:
    """Open the database without the log's unreadable records, and keep the log for inspection."""
    kept = []
    try:
        manifest.record_loss(path, "log")
        for log_file in log_files(path):
            kept.append(manifest.quarantine(path, log_file, "link"))
            if mode is SKIP_CORRUPT:
                draft = path / f"{log_file.name}.part"
                shutil.copyfile(log_file, draft)
                repair_log(draft, skip_corrupt=True)
                replace_synced(draft, log_file)
    except OSError as error:
        raise StoreError(
            f"cannot save a copy of the corrupt write-ahead log in {path}: {error.strerror}"
        ) from error
    try:
        database = open_rocksdb(path, mode, cache_bytes=cache_bytes)
    except Exception:
        for log_file in kept:
            log_file.replace(path / log_file.name)  # the log is not the cause
        return None
    log.error(
        "the write-ahead log is corrupt: skipped the unreadable records",
        extra={"data": {"why": why}},
    )
    return database


def opening_error(path: Path, error: str) -> StoreError:
    """Classify the RocksDB error text `error`, and add advice."""
    words = error.replace(f"{path}/", "")  # the path itself could contain any of the phrases
    locked_here = "lock hold by current process" in words  # RocksDB reports this as ENOLCK
    if not locked_here and any(os.strerror(number) in words for number in MACHINE_ERRORS):
        return StoreError(f"cannot open the data directory {path}: {error}")
    if locked_here or "While lock file" in words:
        return locked_error(path)
    if error.startswith("Corruption") or "No such file" in words:
        return StoreDamaged(
            f"{path} is corrupt and cannot be repaired: {error}. Keep it, and run `dynamo salvage "
            f"{shlex.quote(str(path))}` to see what is readable. If other replicas have the data, "
            "you can start the node with an empty directory to restore it from them."
        )
    if "comparator" in words:
        return StoreMismatch(
            f"{path} holds a database of another program. Give the node an empty directory."
        )
    return StoreError(f"cannot open the data directory {path}: {error}")
