"""The storage interface that the core requires. `dynamo.storage` implements it.

`dynamo.storage.contract` defines the invariants, errors and page sizes mentioned here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Protocol

Row = tuple[bytes, bytes]  # key, value


class Store(Protocol):
    """An ordered byte map, divided into spaces, with one open write batch."""

    durability: str
    # Two verdicts of the open, fixed for the run. Both are given again after a crash that comes
    # before the first commit with rows, for that commit is where the node writes what it concludes
    # from them: else a crash while creating leaves an empty store that is not new, and counts.
    # `unclean`: confirmed writes may be missing, as the last run neither closed cleanly nor ran at
    # "fsync", or as this is a copy of what it wrote. `fresh`: nothing that an earlier store in this
    # place knew is known here.
    unclean: bool
    fresh: bool
    # A third one, handed on likewise: all that was confirmed is here, and what `write` handed to
    # the system may be missing, as the power failed, or the disk.
    outrun: bool
    # A fourth one: rows that had been deleted may be here again, as tables were lost.
    undeleted: bool

    def get(self, space: int, key: bytes) -> bytes | None: ...

    def put(self, space: int, key: bytes, value: bytes) -> None: ...

    def delete(self, space: int, key: bytes) -> None: ...

    def scan(
        self,
        space: int,
        start: bytes = b"",
        end: bytes | None = None,
        limit: int | None = None,
    ) -> Iterator[Row]:
        """Rows with start <= key < end in byte order, at most `limit`; no `end`: to the last one.

        Read lazily, page by page (PAGE_ROWS, PAGE_BYTES); the caller may write meanwhile, also
        to this space. A row shows the state at the moment its page was read: a write behind the
        page is not seen, one beyond it is. Nothing is pinned between pages, so a scan may be left
        unfinished for as long as one likes.
        """
        ...

    def delete_range(self, space: int, start: bytes, end: bytes | None) -> None:
        """Delete every key with start <= key < end (None: to the last one)."""
        ...

    def write(self) -> bool:
        """Hand the open batch to the system, where `commit` would have to wait for the disk.

        True if it does have to. Then the batch survives the death of the process from now on, and
        the power cord once `commit` has returned. False if there is nothing to be gained by it.
        """
        ...

    def commit(self, sync: bool = False) -> None:
        """Make the open batch durable. Call it when nothing was written, too: it pays a due sync.

        `sync` forces the disk at "interval". Raises StoreFailed, and the store is over (S3).
        """
        ...

    def report_losses(self, hear: Callable[[int, bytes, bytes | None], None]) -> None:
        """`hear(space, start, end)`: rows in start <= key < end could not be read and are gone.

        Called within the `get`, `scan`, `write` or `commit` that met the damage, before it returns;
        other rows in the range may still be there. `hear` only takes note: it must not use the
        store. Until a `commit` has begun after the call and succeeded, the loss is told again to
        the listener of the next run, at once; `close` is no such commit. Without a listener, losses
        wait for one. META and RING are never told: their damage ends the store (S3), and the next
        start says `unclean`.
        """
        ...

    def free_ok(self) -> bool:
        """False when the disk is below its reserve, and writes should be refused early."""
        ...

    def close(self, clean: bool = True) -> None:
        """Clean: commit the open batch, synced, and note that this run ended well. Else drop it.

        Harmless when repeated, and after a StoreFailed (then nothing is noted).
        """
        ...
