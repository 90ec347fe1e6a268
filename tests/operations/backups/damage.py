"""Corrupts the files of stores and backups."""

from __future__ import annotations

import os
import random
import shutil
from pathlib import Path

from tests.support.corrupt_store import overwrite

SECTOR_BYTES = 4096
KINDS = ("missing part", "missing file", "truncated file", "flipped bit", "bad sector")


def files_in(folder: Path) -> list[Path]:
    return sorted(path for path in folder.rglob("*") if path.is_file())


def largest_table(data: Path) -> Path | None:
    """Return the file of a store that has most of its rows, apart from the write-ahead log."""
    tables = sorted([*data.glob("*.sst"), *data.glob("*.sqlite")])
    return max(tables, key=lambda path: path.stat().st_size, default=None)


def damage_store(data: Path, rng: random.Random) -> None:
    """Zero a sector of a table in place, so that a running node and its hard links are affected."""
    share, size = rng.uniform(0.1, 0.9), rng.choice((512, SECTOR_BYTES))
    if (table := largest_table(data)) is not None:
        status = table.stat()
        overwrite(table, int(status.st_size * share) // size * size, size)
        if share < 0.5:  # a bad sector, which the node's stored checksums do not reflect
            os.utime(table, ns=(status.st_atime_ns, status.st_mtime_ns))


def damage_in_place(table: Path, rng: random.Random) -> None:
    """Change a byte as a bad sector does: for all links, and without a new modification time."""
    status = table.stat()
    with table.open("r+b") as file:
        at = rng.randrange(status.st_size)
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 0xFF]), at)
    os.utime(table, ns=(status.st_atime_ns, status.st_mtime_ns))


def damage_part(part: Path, rng: random.Random) -> str:
    """Damage one node's backup, and describe how."""
    kind, share = rng.choice(KINDS), rng.random()
    if kind == "missing part":
        shutil.rmtree(part)
        return kind
    files = [path for path in files_in(part) if path.stat().st_size]
    if kind == "flipped bit":  # the checksums are in this file, and do not cover it
        files.remove(part / "backup.json")
    other = files[int(rng.random() * len(files))]
    file = rng.choice([other, largest_table(part / "data") or other])
    contents = bytearray(file.read_bytes())
    at = int(share * (len(contents) - 2))
    if kind == "truncated file":
        del contents[at:]
    elif kind == "flipped bit":
        contents[at] ^= 1
    else:
        contents[at : at + SECTOR_BYTES] = b"\xff" * min(SECTOR_BYTES, len(contents) - at)
    file.unlink()  # it may be a hard link to a table of the running node
    if kind != "missing file":
        file.touch(0o600)
        file.write_bytes(contents)
    return f"{kind} ({file.name})"
