"""Removes an unreadable block from a RocksDB table.

Tables are up to 64 MiB, with a checksum for each block of about 4 KB. RocksDB can drop a corrupt
table but not a single block, and it rejects all writes once a compaction hits one. This module
copies the table and replaces the corrupt block with one that has no rows, in the LevelDB block
format:

    0 | key length | value length | key, 0 (a deletion with sequence 0) | value: zeros
    0 | 1                       the offset of the only restart point, and the restart count
    0 | checksum                uncompressed; depends on how and where the table was written

The required checksum is taken from RocksDB's error message for a wrong one.
"""

from __future__ import annotations

import os
import re
import shutil
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

from rocksdict import Rdict

from dynamo.osutil.fsync import replace_synced
from dynamo.storage.database import open_read_only
from dynamo.storage.losses import Gap
from dynamo.storage.repair.bit_flips import flipped_bit, masked, repair_log
from dynamo.storage.repair.copying import copy_readable
from dynamo.storage.repair.index import varint
from dynamo.storage.repair.manifest import quarantine

BLOCKS_MAX = 64  # blocks dropped from one table at once; beyond that, the disk is failing
DRAFT = "mended.part"
_PROBE_BYTES = 64  # key bytes used when searching for the edges of a gap

_TABLE = re.compile(r"(?:checksum mismatch|truncated block read|While pread).*?(\d+\.sst)")
_BLOCK = re.compile(
    r"checksum mismatch: stored[^=]*= (\d+), computed = (\d+), type = (\d+)"
    r".*?(\d+\.sst) offset (\d+) size (\d+)"
)
_CRC32C = 1  # the checksum type number in that message


class Unrepairable(Exception):
    """The corruption is not in a data block, or the repaired copy is also unreadable."""


class ChecksumMismatch(NamedTuple):
    """The details of a checksum mismatch reported by RocksDB."""

    table: str
    offset: int
    size: int
    type: int  # the checksum type
    stored: int
    computed: int

    @property
    def off_by(self) -> int:
        """The difference between the computed and stored checksums."""
        stored, computed = self.stored, self.computed
        if self.type == _CRC32C:
            stored, computed = masked(stored), masked(computed)  # the message has them unmasked
        return (computed - stored) & 0xFFFF_FFFF


def corrupt_table(error: str) -> str:
    """The name of the unreadable table in an error, or "" for any other error."""
    match = _TABLE.search(error)
    return "" if match is None else match[1]


def repair_table(path: Path, database: Rdict, error: str, near: bytes) -> Gap | None:
    """Write a repaired copy of the table named in an error to DRAFT.

    Blocks with more than one flipped bit are dropped, and the lost range is returned. `near` is the
    key at which the failed read started, or b"" if unknown. Only blocks adjacent to the first
    corrupt one are checked. Raises Unrepairable or an I/O error.
    """
    table = corrupt_table(error)
    metadata = next((t for t in database.live_files() if t["name"].endswith(table)), None)
    if metadata is None:
        raise Unrepairable(f"{table} is not a table of this store")
    low, high = bytes(metadata["start_key"]), bytes(metadata["end_key"]) + b"\0"
    draft = path / DRAFT
    copy_readable(path / table, draft)
    block = _parse_mismatch(error)
    if block is not None and _fix_bit_flip(draft, block):
        return None  # no search would reach the block if its rows are in a deleted range
    first, last = high, low  # bounds of the lost range
    start, end = max(near, low), high
    saw_corruption = False
    for _ in range(BLOCKS_MAX):
        with open_read_only(path, {table: draft}) as rows:
            at, why = _first_failure(rows, start, end)
            if not why:
                if not saw_corruption:
                    raise Unrepairable("all rows of the table can be read")
                if first >= last:
                    return None
                stale = [key for key in _keys(rows, first, last) if not _can_get(database, key)]
                return Gap(first, last, stale)
            start = low if _fails(rows, low) else _edge(rows, at, low)[0]
            end, key = (high, high[:-1]) if _fails(rows, high) else _edge(rows, at, high)
            # Take the last of several adjacent corrupt blocks. `key` sorts after all earlier
            # blocks, whatever they contain. A key deleted there would not show at the other edge.
            why = _first_failure(rows, key, key)[1]
            block = _parse_mismatch(why)
            if block is None or block.table != table:
                raise Unrepairable(why)
        saw_corruption = True
        if not _fix_bit_flip(draft, block):
            first, last = min(first, start), max(last, end)
            _clear_block(path, draft, block, key)
    raise Unrepairable(f"more than {BLOCKS_MAX} blocks of {table} cannot be read")


def fix_bit_flips(path: Path, why: str) -> bool:
    """Correct flipped bits that prevent a database from opening."""
    block = _parse_mismatch(why)
    if block is None:
        return sum(map(repair_log, (*path.glob("*.log"), *path.glob("MANIFEST-*")))) > 0
    copy_readable(path / block.table, path / DRAFT)
    if not _fix_bit_flip(path / DRAFT, block):
        return False
    install_repaired(path, block.table)
    return True


def install_repaired(path: Path, table: str) -> None:
    """Replace a table of a closed database with its repaired copy, and keep the original."""
    old = path / f"{table}.bad"
    old.unlink(missing_ok=True)
    try:
        os.link(path / table, old)
    except OSError:  # a file system without links
        shutil.copyfile(path / table, old)
    replace_synced(path / DRAFT, path / table)
    quarantine(path, old)


# --- finding the affected rows --------------------------------------------------------------------


def _keys(database: Rdict, start: bytes, end: bytes) -> Iterator[bytes]:
    rows = database.iter()
    rows.seek(start)
    while rows.valid() and (key := rows.key()) < end:
        yield key
        rows.next()
    rows.status()


def _first_failure(database: Rdict, start: bytes, end: bytes) -> tuple[bytes, str]:
    """Return the key at which reading a range fails, and the error, which is "" on success."""
    at = start
    try:
        for key in _keys(database, start, end):
            at = key + b"\0"
    except Exception as error:
        return at, str(error)
    return at, ""


def _fails(database: Rdict, key: bytes) -> bool:
    """Whether reading cannot begin at a key."""
    return bool(_first_failure(database, key, key)[1])


def _can_get(database: Rdict, key: bytes) -> bool:
    try:
        database.get(key)
    except Exception:
        return False
    return True


def _edge(database: Rdict, bad: bytes, good: bytes) -> tuple[bytes, bytes]:
    """Bisect for two adjacent keys: reading can start at the first, but not at the second."""
    width = min(max(len(bad), len(good)) + 1, _PROBE_BYTES)

    def number(key: bytes) -> int:
        return int.from_bytes(key[:width].ljust(width, b"\0"), "big")

    failing, readable = number(bad), number(good)
    behind = failing.to_bytes(width, "big")
    if behind > bad and not _fails(database, behind):  # it is the last key of its block
        if readable > failing:
            return behind, bad
        failing -= 1
    while abs(readable - failing) > 1:
        middle = (readable + failing) // 2
        if _fails(database, middle.to_bytes(width, "big")):
            failing = middle
        else:
            readable = middle
    return readable.to_bytes(width, "big"), failing.to_bytes(width, "big")


# --- replacing the block --------------------------------------------------------------------------


def _parse_mismatch(error: str) -> ChecksumMismatch | None:
    match = _BLOCK.search(error)
    if match is None:
        return None
    stored, computed, kind, table, offset, size = match.groups()
    return ChecksumMismatch(table, int(offset), int(size), int(kind), int(stored), int(computed))


def _fix_bit_flip(table: Path, block: ChecksumMismatch) -> bool:
    """Correct a block that has exactly one flipped bit, and return whether it did."""
    if block.type != _CRC32C:
        return False
    with table.open("r+b") as file:
        if block.off_by.bit_count() == 1 or (-block.off_by & 0xFFFF_FFFF).bit_count() == 1:
            # It was in the checksum.
            _adjust_checksum(file, block.offset + block.size + 1, block.off_by)
            return True
        flipped = flipped_bit(block.stored, block.computed, block.size + 1)
        if flipped is None:
            return False
        offset, bit = flipped
        at = block.offset + offset
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ bit]))
    return True


def _adjust_checksum(file: BinaryIO, at: int, off_by: int) -> None:
    """Correct a checksum."""
    file.seek(at)
    (stored,) = struct.unpack("<I", file.read(4))
    file.seek(at)
    file.write(struct.pack("<I", (stored + off_by) & 0xFFFF_FFFF))


def _clear_block(path: Path, draft: Path, block: ChecksumMismatch, key: bytes) -> None:
    """Replace a corrupt block with one that has no rows."""
    with draft.open("r+b") as file:
        file.seek(block.offset)
        file.write(_empty_block(key, block.size) + bytes(5))
        file.flush()
        with open_read_only(path, {block.table: draft}) as rows:
            error = _first_failure(rows, key, key)[1]
        wanted = _parse_mismatch(error)
        if wanted is None or wanted[:3] != block[:3]:
            raise Unrepairable(error or "the block holds no rows")
        _adjust_checksum(file, block.offset + block.size + 1, wanted.off_by)


def _empty_block(key: bytes, size: int) -> bytes:
    """Build a block of exactly this size whose only entry deletes `key` at sequence 0."""
    named = key + bytes(8)
    head = b"\0" + varint(len(named))
    for width in range(1, 6):
        spare = size - len(head) - width - len(named) - 8
        if spare >= 0 and len(varint(spare)) == width:
            return head + varint(spare) + named + bytes(spare) + struct.pack("<II", 0, 1)
    raise Unrepairable(f"a block of {size} bytes is too small for a key of {len(key)}")
