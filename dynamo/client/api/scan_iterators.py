"""The blocking and asyncio iterators that `scan` returns. Both wrap a `ScanWalk`."""

from __future__ import annotations

from types import TracebackType
from typing import Any

from dynamo.client.calls.operations import listed_entry
from dynamo.client.calls.results import LiveEntry
from dynamo.client.calls.scan import ScanWalk
from dynamo.client.calls.view import View
from dynamo.client.errors import WrongType
from dynamo.client.protocol.binding import Binding


class _Scan[T]:
    """The position and status properties shared by both iterators."""

    __slots__ = ("_binding", "_bucket", "_over", "_walk")

    def __init__(self, bucket: View[T], walk: ScanWalk) -> None:
        self._bucket = bucket
        self._walk = walk
        self._binding = Binding("scan")
        self._over = False

    def __repr__(self) -> str:
        state = "complete" if self.complete else f"{self.share:.0%} of the ring"
        note = "; the prefix's * is not a wildcard" if self._walk.match.endswith(b"*") else ""
        return f"<{type(self).__name__} of {self._bucket!r}, {state}{note}>"

    def __reduce__(self) -> Any:
        raise WrongType(
            "a scan cannot be pickled: send the client and the scan's .cursor to the other "
            "process, and resume with scan(same_prefix, after=cursor)"
        )

    @property
    def cursor(self) -> str:
        """A token for resuming after the last entry, with `scan(same_prefix, after=cursor)`."""
        return self._walk.cursor

    @property
    def complete(self) -> bool:
        """Whether every key has been returned."""
        return self._walk.complete

    @property
    def share(self) -> float:
        """The fraction of the ring scanned so far, from 0 to 1."""
        return self._walk.share

    @property
    def missing(self) -> frozenset[str]:
        """The nodes that a partial scan skipped. Keys stored only on them were not returned."""
        return frozenset(self._walk.missing)


class Scan[T](_Scan[T]):
    """An iterator of entries. Use it from one thread at a time.

    After an error, resume by calling `next` again or by starting a new scan from `cursor`. A value
    that cannot be decoded raises CodecError, and the scan resumes with the following entry.
    """

    __slots__ = ()

    def __iter__(self) -> Scan[T]:
        return self

    def __next__(self) -> LiveEntry[T]:
        scanned = None if self._over else self._walk.take()
        while scanned is None:
            if self._over or self._walk.complete:
                raise StopIteration
            self._bucket._driver.run_batch(self._binding.apply(self._walk.fetch()))
            scanned = self._walk.take()
        self._binding.check(self._bucket._driver)
        return listed_entry(self._bucket._calls, scanned)

    def close(self) -> None:
        """Stop the scan. This is optional, because no request is in flight between entries."""
        self._over = True

    def __enter__(self) -> Scan[T]:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._over = True


class AsyncScan[T](_Scan[T]):
    """The asyncio version of `Scan`. Use it with `async for`, from one task at a time."""

    __slots__ = ()

    def __aiter__(self) -> AsyncScan[T]:
        return self

    async def __anext__(self) -> LiveEntry[T]:
        scanned = None if self._over else self._walk.take()
        while scanned is None:
            if self._over or self._walk.complete:
                raise StopAsyncIteration
            await self._bucket._driver.run_batch(self._binding.apply(self._walk.fetch()))
            scanned = self._walk.take()
        self._binding.check(self._bucket._driver)
        return listed_entry(self._bucket._calls, scanned)

    async def aclose(self) -> None:
        """Stop the scan, like `Scan.close`."""
        self._over = True

    async def __aenter__(self) -> AsyncScan[T]:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._over = True
