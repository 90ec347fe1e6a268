"""What a node asks of its disk: an ordered byte map with one open batch, and errors that say why.

    put, delete, delete_range   join the open batch; later reads of this store see them
    commit                      all of the batch becomes durable, as far as the level promises
    write                       its first half, where the second one waits for the disk
    get, scan                   committed rows below, the open batch above

A store is synchronous and belongs to one thread of one process. Keys and values are `bytes` and
nothing else: a `bytearray` kept in the batch could change between put and commit.

Invariants
  S1  A batch is atomic: after any crash all of it is there, or nothing.
  S2  What `commit` confirmed at level "fsync" survives the power cord; at "interval" it survives
      the death of the process, and the power cord once `interval_ms` and a further commit passed.
  S3  A commit or read that fails ends the store: every later call raises StoreFailed. Damage that
      the store can mend, by dropping the rows that cannot be read, is no failure; damage in META
      or RING always is.
  S4  A row whose bytes cannot be read is never quietly absent: before a call answers without it,
      its range is told as lost (`report_losses`).

Why S3: after a failed fsync the kernel may mark the lost pages clean, so that the next commit
reports success although its predecessors never reached the disk ("fsyncgate", 2018). Only a new
process that reads the disk again can tell what is there.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol

from dynamo.core.base.store import Row as Row
from dynamo.core.base.store import Store as CoreStore

# How durable a commit is. "fsync": on the disk before `commit` returns. "interval": handed to the
# operating system, synced at most every `interval_ms`. "memory": gone with the process.
DURABILITIES = ("fsync", "interval", "memory")

# A scan reads ahead this far: the first of the two limits that is met ends a page. By rows, so
# that a caller who stops early pays little; by bytes, because 256 values may be 1 GiB.
PAGE_ROWS = 256
PAGE_BYTES = 1 << 20

Page = tuple[list[Row], bytes | None]


class StoreError(Exception):
    """The store cannot be opened or used; the sentence says what was found and what to do."""


class StoreFailed(StoreError):
    """A commit or a read failed: acknowledge nothing of the batch, and end the process."""


class StoreLocked(StoreError):
    """Another process, or another store of this process, has the directory open."""


class StoreUnusable(StoreError):
    """It stays so until people change something: the directory, or what is installed."""


class StoreMismatch(StoreUnusable):
    """The directory belongs to another cluster or node, or to a newer version of this program."""


class StoreDamaged(StoreUnusable):
    """The log or the tables fail their checksums: the disk is suspect, beyond a torn last write."""


class Store(CoreStore, Protocol):
    """The storage interface of the core, plus the file operations that the server needs."""

    def checkpoint(self, path: Path) -> None:
        """Make `path`, which does not exist, a copy of what is committed. Raises StoreError."""
        ...


def pages(read: Callable[[bytes, int], Page], start: bytes, limit: int | None) -> Iterator[Row]:
    """The rows of `read(start, rows_max) -> (rows, where the next page starts)`, up to `limit`.

    Both engines scan through here, so that a scan beside writes sees the same rows in the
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
