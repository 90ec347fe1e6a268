"""The storage contract: an ordered byte map with one open batch, and its errors.

    put, delete, delete_range   add to the open batch; later reads of this store see them
    commit                      makes the batch as durable as the durability level promises
    write                       the first half of a commit, without waiting for the disk
    defer, begin_sync           a commit whose sync runs in a thread (see `DeferringStore`)
    get, scan                   read committed rows, overlaid with the open batch

A store is used by one thread of one process. Keys and values must be `bytes`, because a `bytearray`
could change between put and commit.

Invariants
  S1  A batch is atomic across any crash.
  S2  At "fsync", a commit survives a power failure. At "interval", it survives a process crash, and
      also a power failure once `interval_ms` has passed and another commit has run.
  S3  A failed commit, sync or read stops the store: every later call raises StoreFailed. With
      RocksDB, corruption that can be repaired by dropping unreadable rows is not a failure, except
      in META or RING.
  S4  An unreadable row is never silently missing: its range is reported as lost (`report_losses`)
      before any call returns without it, or the store fails.
  S6  If another program has deleted or truncated the write-ahead log or the directory, then after
      `check_files` all commits are durable again, or `can_write` is False.

S3 is needed because after a failed fsync the kernel may mark the lost pages clean, so the next
commit succeeds although earlier ones never reached the disk ("fsyncgate", 2018). Only a new process
that rereads the disk can know its contents.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol

from dynamo.core.base.store import Row as Row
from dynamo.core.base.store import Store as CoreStore

# The durability of a commit. "fsync": on disk before `commit` returns. "interval": passed to the
# operating system, and synced at most every `interval_ms`. "memory": lost when the process exits.
DURABILITIES = ("fsync", "interval", "memory")

# A scan reads ahead one page, which ends at whichever limit comes first. The row limit keeps an
# early stop cheap. The byte limit is needed because 256 values can take 1 GiB.
PAGE_ROWS = 256
PAGE_BYTES = 1 << 20

# The default size of the engine's cache. It is small because several nodes can share a machine.
CACHE_BYTES = 32 << 20

QUARANTINE_DIR = "damaged"  # in a data directory: corrupt files, kept for inspection

Page = tuple[list[Row], bytes | None]


# System errors that say nothing about the stored data.
MACHINE_ERRORS = (
    *(errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES, errno.EPERM),
    *(errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EFBIG, errno.ENOLCK),
)
_MACHINE_TEXTS = (
    *map(os.strerror, MACHINE_ERRORS),
    *("disk is full", "out of memory", "unable to open database file"),
)


def is_machine_fault(error: BaseException) -> bool:
    """Whether an error is due to this machine's limits or permissions, and not to the data."""
    if isinstance(error, OSError) and error.errno:
        return error.errno in MACHINE_ERRORS
    if isinstance(error, StoreUnusable | MemoryError):
        return not isinstance(error, StoreDamaged)
    # The engines report system errors only as text.
    return any(text in str(error) for text in _MACHINE_TEXTS)


class StoreError(Exception):
    """The store cannot be opened or used. The message says why and what to do."""


class StoreFailed(StoreError):
    """A commit or read failed. The node must exit without acknowledging the batch."""


class StoreCorrupt(StoreFailed):
    """A commit or read found corruption that the engine does not repair."""


class StoreDisplaced(StoreFailed):
    """The directory was replaced. The process must exit without closing the store."""


class StoreLocked(StoreError):
    """Another process, or another store of this process, has the directory open."""


class StoreUnusable(StoreError):
    """The store cannot be used until an operator fixes the directory or the installation."""


class StoreMismatch(StoreUnusable):
    """The directory belongs to another cluster or node, or to a newer version of this program."""


class StoreDamaged(StoreUnusable):
    """The log or tables are corrupt beyond a torn last write, so the disk may be failing."""


class Store(CoreStore, Protocol):
    """The storage interface of the core, plus the file operations that the server needs."""

    def checkpoint(self, path: Path) -> None:
        """Copy the committed state to the new directory `path`. Raises StoreError."""
        ...

    def check_files(self) -> None:
        """Look for changes by other programs (S6), and keep the ballast file. Raises StoreFailed.

        Call it between steps.
        """
        ...


def pages(read: Callable[[bytes, int], Page], start: bytes, limit: int | None) -> Iterator[Row]:
    """Yield up to `limit` rows from `read(start, rows_max) -> (rows, start of the next page)`.

    All engines scan through here, so that a scan interleaved with writes sees the same rows in the
    simulator as on disk.
    """
    left = limit if limit is not None else PAGE_ROWS
    following: bytes | None = start
    while left > 0 and following is not None:
        rows, following = read(following, min(left, PAGE_ROWS))
        if limit is not None:
            left -= len(rows)
        yield from rows


def check_range(start: bytes, end: bytes | None) -> bool:
    """False for an empty range, which is allowed and does nothing."""
    return end is None or start < end
