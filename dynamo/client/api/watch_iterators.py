"""The blocking and asyncio iterators that `watch` returns. Both wrap a `Watcher`."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, Self

from dynamo.client.calls.call_context import CallContext
from dynamo.client.calls.operations import scanned_entry
from dynamo.client.calls.results import Entry
from dynamo.client.calls.view import Key, View
from dynamo.client.errors import ClientClosed, ConfigurationError, DeadlineExceeded, WrongType
from dynamo.client.options import Level, Seconds, as_seconds, level, seconds_ms
from dynamo.client.protocol.binding import Binding
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.waits import BUSY_REQUESTS

if TYPE_CHECKING:
    from dynamo.client.watching.watcher import Steps


RETRY_FOR = 5.0
_YEAR_S = 365 * 24 * 3600  # a longer `deadline` block counts as none


def _duration_ms(name: str, value: Seconds) -> int:
    return 0 if as_seconds(value) == 0 else seconds_ms(name, value)


def _is_busy(calls: CallContext) -> bool:
    engine = calls.driver.engine  # a fake client has none
    return engine is not None and engine.in_flight >= BUSY_REQUESTS


class _Watch[T]:
    """The argument checks and delivery logic shared by both iterators."""

    __slots__ = ("_after", "_binding", "_bucket", "_busy", "_thread", "_watcher")

    def __init__(
        self,
        bucket: View[T],
        key: Key | None,
        after: Entry[Any] | str | None,
        r: Level | None,
        retry_for: Seconds,
        from_now: bool = False,
    ) -> None:
        from dynamo.client.watching.watcher import Watcher  # most programs never need it

        calls = bucket._calls
        calls.check_local("a watch")
        if key is None and not calls.group_prefix:
            raise WrongType(
                "watch() needs a key or a group: a whole bucket cannot be watched",
                hint="Use watch(key) or group(name).watch()",
            )
        if key is None and after is not None:
            raise ConfigurationError("after= applies to the watch of one key, not of a group")
        if not isinstance(after, Entry | str | None):
            raise WrongType(f"after= must be an Entry or its etag, not {type(after).__name__}")
        if type(from_now) is not bool:
            raise ConfigurationError(f"from_now must be True or False, not {from_now!r}")
        if from_now and after is not None:
            raise ConfigurationError("from_now=True cannot be combined with after=")
        if r is not None:
            level("r", r)
        retry_ms = _duration_ms("retry_for", retry_for)
        self._bucket = bucket
        self._binding = Binding("watch")
        self._after = after.etag if isinstance(after, Entry) else after
        self._busy = threading.Lock()
        self._thread = 0  # the last one that waited
        topic = calls.group_prefix if key is None else calls.full_key(key)
        self._watcher = Watcher(calls, topic, r, retry_ms, partial(_is_busy, calls))
        self._watcher.from_now = from_now

    def __repr__(self) -> str:
        return f"<{type(self).__name__} in {self._bucket!r}{', closed' if self.closed else ''}>"

    def __reduce__(self) -> NoReturn:
        raise WrongType("a watch cannot be pickled: start a new one in the other process")

    @property
    def closed(self) -> bool:
        """Whether the watch has been closed."""
        return self._watcher.closed

    @property
    def initial_complete(self) -> bool:
        """Whether the initial state has been delivered in full, so that only changes follow."""
        return self._watcher.initial_complete

    @contextmanager
    def _exclusive(self) -> Iterator[None]:
        if self._busy.locked():
            raise ConfigurationError(
                "another thread or task is already waiting on this watch: give each its own"
            )
        with self._busy:
            self._thread = threading.get_ident()
            yield

    @property
    def _must_start(self) -> bool:
        """Whether this is a `from_now` watch that has not read its initial state."""
        return self._watcher.from_now and not (self.initial_complete or self.closed)

    def _start_steps(self) -> Iterator[Steps]:
        """Yield the flows that read the state from which a `from_now` watch reports changes."""
        calls, watcher = self._bucket._calls, self._watcher
        while self._must_start:
            if calls.deadline_ms(_YEAR_S) <= calls.clock.now_ms():
                raise DeadlineExceeded("the deadline passed before the watch started", op="watch")
            yield self._binding.apply(watcher.fetch(calls.clock.now_ms()))

    def _steps(self, timeout: Seconds | None) -> Iterator[Steps | Entry[T]]:
        """Yield the flows to run, and then the next entry unless there is none in time."""
        calls, watcher = self._bucket._calls, self._watcher
        now_ms, block_ms = calls.clock.now_ms(), calls.deadline_ms(_YEAR_S)
        until_ms = None if timeout is None else now_ms + _duration_ms("timeout", timeout)
        limited = block_ms < min(until_ms or block_ms + 1, now_ms + 1000 * _YEAR_S)
        while not watcher.closed:
            self._binding.check(calls.driver)
            if not watcher.ready:
                yield self._binding.apply(watcher.fetch(block_ms if limited else until_ms))
            if watcher.closed or not watcher.ready:
                break
            after, self._after = self._after, None
            entry = scanned_entry(calls, watcher.ready.popleft(), Entry)
            if after is None or entry.etag != after:
                yield entry
        if limited and not watcher.closed:
            raise DeadlineExceeded("the deadline passed before the next change", op="watch")


class Watch[T](_Watch[T]):
    """An endless iterator of Entry objects. After an error, iterate again to resume."""

    __slots__ = ()

    def _started(self) -> Self:
        for step in self._start_steps():
            self._bucket._driver.run_batch(step)
        return self

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Entry[T]:
        entry = self.poll(None)
        if entry is None:
            raise StopIteration
        return entry

    def poll(self, timeout: Seconds | None) -> Entry[T] | None:
        """Return the next entry, or None after `timeout` seconds or if the watch is closed.

        A read that is in progress at the timeout is completed first, and so is the search for the
        next entry of the initial state. With a timeout of 0, the call otherwise waits only long
        enough for the replicas to report a change that has already happened.
        """
        with self._exclusive():
            for step in self._steps(timeout):
                if isinstance(step, Entry):
                    return step
                self._bucket._driver.run_batch(step)
        return None

    def close(self) -> None:
        """End the iteration, also from another thread or a signal handler. Closing is optional."""
        if (interrupt := self._watcher.close()) is None:
            return
        if self._busy.locked() and self._thread == threading.get_ident():
            # A signal handler cannot enter the client whose call it has suspended.
            threading.Thread(target=self._wake, args=(interrupt,), daemon=True).start()
        else:
            self._wake(interrupt)

    def _wake(self, interrupt: Op) -> None:
        with suppress(ClientClosed):
            self._bucket._driver.run_op(interrupt)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncWatch[T](_Watch[T]):
    """The asyncio version of `Watch`. Cancelling a wait loses no change."""

    __slots__ = ()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Entry[T]:
        entry = await self.poll(None)
        if entry is None:
            raise StopAsyncIteration
        return entry

    async def poll(self, timeout: Seconds | None) -> Entry[T] | None:
        """Return the next entry, or None after `timeout` seconds or if the watch is closed."""
        with self._exclusive():
            if self._must_start:
                raise ConfigurationError(
                    "this watch would miss the changes that were made before its first iteration",
                    hint="Start it with `async with kv.watch(..., from_now=True) as changes:`",
                )
            for step in self._steps(timeout):
                if isinstance(step, Entry):
                    return step
                await self._bucket._driver.run_batch(step)
        return None

    async def aclose(self) -> None:
        """End the iteration, also from another task. An unused watch need not be closed."""
        if (interrupt := self._watcher.close()) is not None:
            with suppress(ClientClosed):
                await self._bucket._driver.run_op(interrupt)

    async def __aenter__(self) -> Self:
        with self._exclusive():
            for step in self._start_steps():
                await self._bucket._driver.run_batch(step)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()
