"""Decides from the free disk space whether a store accepts new values, and whether it can write.

The space that deferred work needs depends on the engine, so each check takes that as a function.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from time import perf_counter

from dynamo.storage import failures
from dynamo.storage.ballast import Ballast
from dynamo.storage.write_buffer import WriteBuffer

# Deletes and purges need space, so puts must be rejected before the disk is full. A RocksDB
# compaction writes more than 64 MiB before it deletes its input.
RESERVE_BYTES = 1 << 30
RESERVE_SHARE = 0.05
RESERVE_LOW_SHARE = 0.75
# A failed commit stops the node, so it pauses its writes when only this much is free.
PAUSE_BYTES, PAUSE_SHARE = 16 << 20, 0.125  # the lower applies; the share is of the reserve
BALLAST_BYTES, BALLAST_SHARE = 2 << 20, 0.25  # likewise
UNCHECKED_BYTES = 128 << 10  # how much a batch may grow before the free space is checked again
BATCH_COPIES = 2  # a row is written to the log, and later to a table or the database
SPACE_CHECK_S = 0.02  # how long `can_write` relies on a disk that was above its reserve

HasRoom = Callable[[int, int], bool]  # takes the free bytes and the reserve


class SpacePolicy:
    """The free space that a store keeps on its disk."""

    def __init__(
        self, path: Path, reserve_bytes: int | None, buffer: WriteBuffer, ballast: Ballast
    ) -> None:
        self._path = path
        self._path_text = str(path)  # for `check_space`, which runs for every batch
        self._reserve_bytes = reserve_bytes
        self._buffer = buffer
        self._had_space = False  # the cached result of `has_space`
        self._checked_batch_bytes = 0  # the size of the batch at the last check of the space
        self.directory_error = ""
        self._pause_reason = ""
        self._ballast = ballast
        self._ample_until_s = 0.0
        self.is_exhausted = False  # if so, each write may use the space of the ballast
        with suppress(OSError):
            disk = shutil.disk_usage(path)
            self.is_exhausted = disk.free < _pause_bytes(disk.total) + BALLAST_BYTES

    def has_space(self, has_room: HasRoom) -> bool:
        """Whether the open batch fits above the reserve."""
        # Called per put. A positive result is cached within a batch (a check takes 1.5 us).
        if (
            not self._had_space
            or not self._buffer.is_dirty
            or self._buffer.put_bytes - self._checked_batch_bytes > UNCHECKED_BYTES
        ):
            self._had_space = self.check_space(has_room)
        return self._had_space

    def clear_cache(self) -> None:
        """Make the next `has_space` look at the disk."""
        self._had_space = False

    def pause(self, reason: str) -> None:
        """Allow no writes, whatever the free space, until this is called with an empty reason."""
        if reason != self._pause_reason:
            self.directory_error = self._pause_reason = reason
            self._had_space, self._ample_until_s = False, 0

    def check_space(self, has_room: HasRoom) -> bool:
        """Like `has_space`, without the cache."""
        if self._pause_reason:
            return False
        try:
            disk = shutil.disk_usage(self._path_text)
        except OSError as error:
            state = "missing" if isinstance(error, FileNotFoundError) else "not accessible"
            self.directory_error = f"its data directory is {state} ({error.strerror or error})"
            return False
        self.directory_error = ""
        self._checked_batch_bytes = self._buffer.put_bytes
        needed = self._size(disk.total) + BATCH_COPIES * self._buffer.put_bytes
        if has_room(disk.free, needed):
            return True
        self._ample_until_s = 0
        return False

    def share_left(self, deferred_bytes: Callable[[], int]) -> float:
        try:
            disk = shutil.disk_usage(self._path)
        except OSError:
            return 1.0  # see `directory_error`
        reserve = min(self._size(disk.total), default_reserve(disk.total))
        free = disk.free - BATCH_COPIES * self._buffer.put_bytes - deferred_bytes()
        return min(1.0, max(0, free) / max(1, reserve))

    def is_low(self, spare_bytes: Callable[[int], int]) -> bool:
        try:
            disk = shutil.disk_usage(self._path)
        except OSError:
            return False
        return spare_bytes(disk.free) < self._size(disk.total) * RESERVE_LOW_SHARE

    def can_write(self, must_pause: Callable[[int], bool]) -> bool:
        if perf_counter() < self._ample_until_s:
            return True
        try:
            disk = shutil.disk_usage(self._path)
        except OSError:
            return not self._pause_reason  # see `directory_error`
        self.is_exhausted = must_pause(disk.free - _pause_bytes(disk.total))
        if self._pause_reason:
            return False
        if not self.is_exhausted and disk.free >= self._size(disk.total):
            self._ample_until_s = perf_counter() + SPACE_CHECK_S
        return not self.is_exhausted

    def make_room(self, log_bytes: int) -> bool:
        """After a write has found the disk full, return whether a second attempt may fit."""
        self._ample_until_s = 0
        if failures.wait_for_space(self._path, log_bytes):
            return True
        self.is_exhausted = True
        return self._ballast.release()

    def keep_ballast(self) -> None:
        """Create or refill the ballast, but not from the reserve."""
        with suppress(OSError):
            disk = shutil.disk_usage(self._path)
            size = min(BALLAST_BYTES, int(default_reserve(disk.total) * BALLAST_SHARE))
            if disk.free >= self._size(disk.total) + size:
                self._ballast.grow(size)

    def _size(self, disk_size: int) -> int:
        return default_reserve(disk_size) if self._reserve_bytes is None else self._reserve_bytes


@lru_cache  # called for every batch
def default_reserve(disk_bytes: int) -> int:
    """The free space that a store keeps on a disk of this size."""
    return min(RESERVE_BYTES, int(disk_bytes * RESERVE_SHARE))


def _pause_bytes(disk_size: int) -> int:
    return min(PAUSE_BYTES, int(default_reserve(disk_size) * PAUSE_SHARE))
