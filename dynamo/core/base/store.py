"""The storage interface that the core requires. `dynamo.storage` implements it.

`dynamo.storage.contract` defines the invariants, errors and page sizes mentioned here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Protocol

Row = tuple[bytes, bytes]  # key, value


class Loader(Protocol):
    """Reads rows into a store's cache, in slices (see `read_ahead`)."""

    def rows(
        self, space: int, start: bytes, end: bytes | None, expected: int, reverse: bool
    ) -> Iterator[Row]:
        """Yield a range's rows, of which about `expected` are needed. Advance it only in `run`.

        It reads each row on demand, and may be continued in later steps. It may miss any row or
        return an outdated one.
        """
        ...

    def row(self, space: int, key: bytes) -> bytes | None:
        """Read one row, so that neither a get nor a write of it has to wait. It may be outdated."""
        ...

    def run(self, reads: Iterator[None], wait_us: int) -> tuple[bool, int]:
        """Advance `reads` until it ends or has waited for the disk for more than `wait_us`.

        Returns whether it has ended, and the µs that it waited.
        """
        ...


class Store(Protocol):
    """An ordered byte map, divided into spaces, with one open write batch."""

    durability: str
    engine: str
    is_format_raised: bool  # see `raise_format`
    has_range_tombstones: bool  # the cost of `delete_range` does not depend on the number of rows
    # Two flags that are determined on opening and fixed for the run. After a crash before the first
    # commit with rows, both are reported again, because that commit persists the node's response to
    # them. Otherwise, a crash during creation would leave an empty store that is not fresh and
    # counts toward quorums.
    # `unclean`: acknowledged writes may be missing, because the machine or disk may have failed
    # during a run without "fsync", or because this is a copy of its directory.
    # `fresh`: this store has nothing from any earlier store in this place.
    unclean: bool
    fresh: bool
    # Reported in the same way: all acknowledged writes are present, but data that `write` passed to
    # the operating system may be missing after a power or disk failure.
    may_have_lost_unsynced: bool
    # Likewise: deleted rows may have reappeared, because tables were lost.
    undeleted: bool
    # Whether syncs are worth running in the background. If so, this is a `DeferringStore`. It does
    # not change during a step.
    slow_syncs: bool
    loader: Loader | None  # None if pages need not be read ahead; fixed before a node is built

    @property
    def slow_reads(self) -> bool:
        """Whether a read of an uncached row is likely to wait for the disk."""
        ...

    def get(self, space: int, key: bytes) -> bytes | None: ...

    def get_many(self, space: int, keys: list[bytes]) -> list[bytes | None]:
        """Like `get` for each key in turn, but it stops after a read that waited for the disk."""
        ...

    def put(self, space: int, key: bytes, value: bytes) -> None: ...

    def put_many(self, space: int, rows: dict[bytes, bytes]) -> None: ...

    def delete(self, space: int, key: bytes) -> None: ...

    def scan(
        self,
        space: int,
        start: bytes = b"",
        end: bytes | None = None,
        limit: int | None = None,
    ) -> Iterator[Row]:
        """Yield up to `limit` rows with start <= key < end, in byte order. `end` is optional.

        Rows are read lazily in pages (PAGE_ROWS, PAGE_BYTES). The caller may write during a scan;
        writes appear only in pages not yet read. No resources are held between pages, so a scan may
        be abandoned.
        """
        ...

    def keys(self, space: int, start: bytes, end: bytes, limit: int) -> list[bytes]:
        """Like `scan`, but faster and without values. An engine may still have to read them."""
        ...

    def scan_reverse(
        self, space: int, start: bytes, end: bytes, limit: int | None = None
    ) -> Iterator[Row]:
        """Like `scan`, in descending order."""
        ...

    def delete_range(self, space: int, start: bytes, end: bytes | None) -> None:
        """Delete every key with start <= key < end (None: to the last one)."""
        ...

    def unsynced_keys(self) -> list[bytes] | None:
        """Return the keys of the open batch, if `commit` would wait for the disk to sync them.

        Returns None otherwise, and if the batch can affect reads of other keys (see `defer`).
        """
        ...

    def write(self) -> bool:
        """Pass the open batch to the operating system if `commit` would wait for the disk.

        Returns whether it did. The batch then survives a process crash, and survives power loss
        once `commit` returns.
        """
        ...

    def commit(self, sync: bool = False) -> None:
        """Make the open batch durable. Call this even without writes, to perform a due sync.

        `sync` forces a sync with durability "interval". After StoreFailed, the store is unusable
        (S3).
        """
        ...

    def report_losses(self, listener: Callable[[int, bytes, bytes | None], None]) -> None:
        """Register `listener(space, start, end)`, called when unreadable rows are dropped.

        It runs inside the `get`, `scan`, `write` or `commit` that found the corruption and must not
        use the store. Other rows in the range may remain. A loss is reported again in the next run
        unless a later `commit` succeeded; `close` does not count. Losses are queued until there is
        a listener. Corruption in META or RING instead fails the store (S3), and the next start is
        `unclean`.
        """
        ...

    def has_write_backlog(self) -> bool:
        """Whether flushes or compactions are so far behind that more writes could stall commits."""
        ...

    def has_free_space(self) -> bool:
        """Return False if free disk space is below the reserve, so writes should be rejected."""
        ...

    def raise_format(self) -> None:
        """With the next commit, make releases that lack the latest format refuse this store."""
        ...

    def reserve_left(self) -> float:
        """Return the share of the reserve that is still free, from 0 to 1."""
        ...

    def can_write(self) -> bool:
        """Return False if even the reserve is used up, or if commits would not be durable.

        A few small commits still succeed.
        """
        ...

    def directory_error(self) -> str:
        """Return why `has_free_space` was last False, unless space was short, or else ""."""
        ...

    def close(self, clean: bool = True) -> None:
        """Close the store. If `clean`, sync the open batch and record a clean shutdown.

        Otherwise the batch is discarded. Safe to repeat, and to call after StoreFailed, when
        nothing is recorded.
        """
        ...


class DeferringStore(Store, Protocol):
    """A store that can sync in the background. Its `commit` waits for all deferred batches."""

    def defer(self) -> list[bytes] | None:
        """End a step like `commit`, but without a sync, and return the keys that it wrote.

        Returns None if the step needs `commit`, for example because it wrote to a space that is not
        in `spaces.DEFERRABLE`.
        """
        ...

    def begin_sync(self) -> None:
        """Start to sync the deferred batches. The previous sync must have ended."""
        ...

    def finish_sync(self) -> int | None:
        """Return the last sync's duration in µs, or None if it still runs. Raises StoreFailed."""
        ...
