"""Counts the bytes that a compaction would return, for each space that holds values.

The count of a space is how far its data has shrunk from its peak since the last compaction. Data
that is replaced at the rate at which it is written does not count: RocksDB compacts in response to
writes, and SQLite reuses its free pages.

The counts are estimates that only decide when to compact. They are saved without a sync, and a
missing or corrupt file counts as zero.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from zlib import crc32

from dynamo.core.base import spaces
from dynamo.storage.contract import Row

OBSOLETE_FILE = "obsolete"
SPACES = (spaces.OBJECTS, spaces.HINTS, spaces.ASIDE)
UNSAVED_BYTES_MAX = 1 << 20

PARTITION_BYTES, LEAVES = 2, 4096  # see `storage_keys`
SAMPLE_ROWS_MIN, SAMPLE_ROWS_MAX = 8, 4096

_COUNTS = struct.Struct(f">{len(SPACES)}Q")


class ObsoleteBytes:
    """The obsolete bytes of one data directory."""

    def __init__(self, path: Path) -> None:
        self._file = path / OBSOLETE_FILE
        self.by_space = dict.fromkeys(SPACES, 0)  # without those that are being compacted
        self.net_bytes = 0  # bytes added minus removed since opening
        self._compacting: dict[int, int] = {}
        with suppress(OSError, struct.error):
            content = self._file.read_bytes()
            counts = _COUNTS.unpack_from(content)
            if content == _encode(counts):
                self.by_space = dict(zip(SPACES, counts, strict=True))
        self._saved = list(self.by_space.values())

    @property
    def total(self) -> int:
        return sum(self.by_space.values())

    @property
    def compacting(self) -> int:
        """The bytes that the current compaction is expected to return."""
        return sum(self._compacting.values())

    def record_growth(self, space: int, size: int) -> None:
        """Record that a space has grown by `size` bytes, which is negative if it has shrunk."""
        self.net_bytes += size
        self.by_space[space] = max(0, self.by_space[space] - size)

    def begin_compaction(self, space: int | None) -> None:
        """Restart the count of a space, or of all. The old count is saved until the end."""
        self._compacting = {x: size for x, size in self.by_space.items() if space in (None, x)}
        self.by_space |= dict.fromkeys(self._compacting, 0)

    def end_compaction(self, failed: bool) -> None:
        if failed:
            for space, size in self._compacting.items():
                self.by_space[space] += size
        self._compacting = {}

    def is_unsaved(self) -> bool:
        """Whether the counts have changed much since they were saved."""
        pairs = zip(self._counts(), self._saved, strict=True)
        return sum(abs(new - old) for new, old in pairs) >= UNSAVED_BYTES_MAX

    def save(self) -> None:
        self._saved = self._counts()
        with suppress(OSError):
            self._file.touch()
            with self._file.open("r+b") as file:  # overwriting works on a full disk
                file.write(_encode(self._saved))

    def _counts(self) -> list[int]:
        return [size + self._compacting.get(space, 0) for space, size in self.by_space.items()]


def _encode(counts: Iterable[int]) -> bytes:
    packed = _COUNTS.pack(*counts)
    return packed + crc32(packed).to_bytes(4)


def partition_bytes(scan: Callable[[bytes, bytes, int], Iterable[Row]], prefix: bytes) -> int:
    """Estimate the size of a partition from its first leaves, over which keys are spread evenly."""
    leaves = 1
    while True:
        rows = scan(prefix, prefix + leaves.to_bytes(2), SAMPLE_ROWS_MAX)
        sizes = [len(key) + len(value) for key, value in rows]
        if len(sizes) >= SAMPLE_ROWS_MIN or leaves == LEAVES:
            return sum(sizes) * LEAVES // leaves
        leaves *= 4
