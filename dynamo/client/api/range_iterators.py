"""The blocking and asyncio iterators that a group's `range` returns. Both wrap a `RangeWalk`."""

from __future__ import annotations

from dynamo.client.calls.operations import listed_entry
from dynamo.client.calls.ranges import RangeWalk
from dynamo.client.calls.results import LiveEntry
from dynamo.client.calls.view import View
from dynamo.client.protocol.binding import Binding


class _Range[T]:
    __slots__ = ("_binding", "_group", "_walk")

    def __init__(self, group: View[T], walk: RangeWalk) -> None:
        self._group = group
        self._walk = walk
        self._binding = Binding("range")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._group!r}>"


class Range[T](_Range[T]):
    """An iterator of entries in key order. After an error, `next` resumes where it stopped."""

    __slots__ = ()

    def __iter__(self) -> Range[T]:
        return self

    def __next__(self) -> LiveEntry[T]:
        while (scanned := self._walk.take()) is None:
            if self._walk.complete:
                raise StopIteration
            self._group._driver.run_batch(self._binding.apply(self._walk.fetch()))
        self._binding.check(self._group._driver)
        return listed_entry(self._group._calls, scanned)


class AsyncRange[T](_Range[T]):
    """The asyncio version of `Range`. Use it with `async for`, from one task at a time."""

    __slots__ = ()

    def __aiter__(self) -> AsyncRange[T]:
        return self

    async def __anext__(self) -> LiveEntry[T]:
        while (scanned := self._walk.take()) is None:
            if self._walk.complete:
                raise StopAsyncIteration
            await self._group._driver.run_batch(self._binding.apply(self._walk.fetch()))
        self._binding.check(self._group._driver)
        return listed_entry(self._group._calls, scanned)
