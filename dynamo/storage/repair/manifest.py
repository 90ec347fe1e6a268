"""Repairs a database that does not open, or that opens without some of its tables.

The manifest lists the tables. With a truncated manifest, RocksDB silently opens an earlier state
and deletes the unlisted tables. If the manifest ends mid-record, or its write-ahead log no longer
exists, the tables are therefore hard-linked before opening, and restored afterwards.

RocksDB's repair rebuilds the manifest but omits tables with an unreadable index, which `index`
recovers. Repair can include an obsolete table or miss one with deletions, so deleted rows may
reappear.
"""

from __future__ import annotations

import logging
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from rocksdict import Rdict

from dynamo.osutil.fsync import replace_synced, sync, write_synced
from dynamo.storage.contract import QUARANTINE_DIR
from dynamo.storage.database import database_options
from dynamo.storage.repair.bit_flips import is_truncated, record_starts
from dynamo.storage.repair.index import reindex

QUARANTINED_MAX = 16  # files in QUARANTINE_DIR
LOSS_MARKER = "given-up"  # file that lists discarded data, until the store has recorded the loss
_HELD = "opening.part"
REPAIR_MARKER = "repair"  # file that says why the next start must repair the store
_LOST = "lost"  # where RocksDB puts the files that it omits
# The optional first fields of a manifest record, each a tag and a varint: the oldest log with
# unflushed rows, the previous log, and the next file number.
_NUMBERS = re.compile(
    rb"(?:\x02(N))?(?:\x09N)?(?:\x03(N))?".replace(b"N", rb"[\x80-\xff]*[\0-\x7f]")
)

log = logging.getLogger("dynamo.storage")


def is_corruption(why: str) -> bool:
    """Whether a RocksDB error reports missing or corrupt files."""
    return why.startswith("Corruption") or "No such file" in why


def repair_reason(path: Path) -> str:
    """Why a database needs repair before opening, or "" if no reason is known."""
    manifests = [manifest.name for manifest in path.glob("MANIFEST-*")]
    try:
        current = (path / "CURRENT").read_bytes()
    except FileNotFoundError:
        current = b""
    if current.decode(errors="replace").rstrip("\n") not in manifests:
        if len(manifests) == 1:
            write_synced(path / "CURRENT", f"{manifests[0]}\n")
        elif any(path.glob("*.sst")):
            return "CURRENT does not refer to a manifest, so RocksDB would delete all tables"
    with suppress(OSError):
        return (path / REPAIR_MARKER).read_text()
    return ""


def request_repair(path: Path, why: str) -> None:
    """Request a repair at the next start, for a database with an unreadable table."""
    with suppress(OSError):
        write_synced(path / REPAIR_MARKER, why)


def lacks_log(path: Path) -> bool:
    """Whether the write-ahead log that was in use at the manifest's last flush is missing.

    RocksDB does not notice that. Either the log was lost, or the manifest lost a later flush.
    """
    oldest, following = 0, None  # the log's number is in this range
    try:
        manifest = path / (path / "CURRENT").read_text().rstrip("\n")
        for record in record_starts(manifest):
            numbers = _NUMBERS.match(record)
            assert numbers is not None, "all fields are optional"
            if numbers[1]:
                oldest, following = _number(numbers[1]), None
            if numbers[2] and following is None:
                following = _number(numbers[2])
    except OSError, ValueError:
        return False  # opening reports it
    logs = [int(file.stem) for file in path.glob("*.log") if file.stem.isdecimal()]
    return any(path.glob("*.sst")) and not any(oldest <= x < (following or 0) for x in logs)


def _number(varint: bytes) -> int:
    return sum((byte & 0x7F) << 7 * at for at, byte in enumerate(varint))


@contextmanager
def tables_held(path: Path) -> Iterator[dict[str, Path]]:
    """Hard-link all tables while opening a database whose manifest may omit some."""
    held: dict[str, Path] = {}
    # Restore tables held by a process that crashed during an open, which may have deleted them.
    restore_tables(path, list((path / _HELD).glob("*.sst")))
    if not any(map(is_truncated, path.glob("MANIFEST-*"))) and not lacks_log(path):
        yield held
        return
    folder = path / _HELD
    shutil.rmtree(folder, ignore_errors=True)
    try:
        with suppress(OSError):  # without hard link support, continue unprotected
            for table in path.glob("*.sst"):
                folder.mkdir(mode=0o700, exist_ok=True)
                os.link(table, folder / table.name, follow_symlinks=False)
                held[table.name] = folder / table.name
        yield held
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def unlisted_tables(held: dict[str, Path], database: Rdict) -> list[Path]:
    """The tables that the manifest does not list but that may still be needed."""
    named = {Path(table["name"]).name for table in database.live_files()}
    return [table for name, table in held.items() if name not in named]


def restore_tables(path: Path, tables: list[Path]) -> None:
    """Move tables back into the database directory for `repair`."""
    for table in tables:
        with suppress(FileExistsError):
            os.link(table, path / table.name, follow_symlinks=False)


def record_loss(path: Path, what: str) -> None:
    """Record that recovery is about to discard part of the "log" or the "tables"."""
    write_synced(path / LOSS_MARKER, " ".join({*recorded_losses(path), what}))


def recorded_losses(path: Path) -> list[str]:
    """The recovery losses that are not yet recorded in the store."""
    try:
        return (path / LOSS_MARKER).read_text(errors="replace").split()
    except OSError:
        return []


def clear_loss_marker(path: Path) -> None:
    """Remove the loss marker once the store has recorded it."""
    (path / LOSS_MARKER).unlink(missing_ok=True)


def repair(path: Path, why: str) -> bytes | None:
    """Rebuild the database from the log and all readable tables. rocksdict errors propagate.

    Returns the key after which rows may be missing, or None if all tables were found.
    """
    size = sum(table.stat().st_size for table in path.glob("*.sst"))
    log.error(
        "the store is corrupt: scanning all of it to repair it",
        extra={"data": {"why": why, "mib": size >> 20}},
    )
    record_loss(path, "tables")
    request_repair(path, why)  # if this repair is interrupted, the next start resumes it
    for file in (path / "CURRENT", *path.glob("MANIFEST-*")):
        with suppress(OSError):
            quarantine(path, file, "copy")
    Rdict.repair(str(path), database_options())
    lost_after = [_reindex_table(path, table) for table in (path / _LOST).glob("*.sst")]
    if lost_after:
        Rdict.repair(str(path), database_options())
    if "No such file" in why:
        lost_after.append(b"")
    if (path / _LOST).exists():
        for file in (path / _LOST).iterdir():
            quarantine(path, file)
        shutil.rmtree(path / _LOST)
    (path / REPAIR_MARKER).unlink(missing_ok=True)
    return min((key for key in lost_after if key is not None), default=None)


def _reindex_table(path: Path, table: Path) -> bytes | None:
    """Reindex a table and return it to the database. The result is that of `reindex`."""
    draft = path / f"{table.name}.part"
    lost_after = reindex(table, draft)
    if draft.exists():
        replace_synced(draft, path / table.name)
    return lost_after


def quarantine(path: Path, file: Path, how: str = "move") -> Path:
    """Move, "copy" or "link" a corrupt file to the quarantine folder, evicting the oldest ones."""
    folder = path / QUARANTINE_DIR
    folder.mkdir(mode=0o700, exist_ok=True)
    target = folder / file.name
    if how == "move":
        file.replace(target)
    else:
        target.unlink(missing_ok=True)
        if how == "link":
            with suppress(OSError):  # a file system without hard links gets a copy
                os.link(file, target)
        if not target.exists():
            shutil.copyfile(file, target)
            sync(target)  # the caller may move it back
    for old in sorted(folder.iterdir(), key=lambda entry: entry.stat().st_mtime)[:-QUARANTINED_MAX]:
        if old != target:
            old.unlink()
    return target
