"""Puts and deletes that are collected in a block, and sent together at its end.

    with kv.batch() as changes:
        changes.put("cart:7", ["tea"])
        changes.delete("cart:8")

Nothing is sent if the block raises. A batch is not a transaction: some changes may
fail where others do not, and readers may see some before others.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import TracebackType

from dynamo.client.calls import operations
from dynamo.client.calls.batch import BatchFlow, Flow, batch, deferred
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.calls.results import Results, Written
from dynamo.client.calls.view import Key, View
from dynamo.client.causality.context import AUTO, Auto
from dynamo.client.errors import ConfigurationError
from dynamo.client.options import Level, Seconds


class BatchBase[T]:
    """The base of both batch classes."""

    __slots__ = ("_flows", "_has_ended", "_view", "results")

    def __init__(self, view: View[T]) -> None:
        self._view = view
        # One change per full key, because two concurrent writes would become siblings.
        self._flows: dict[bytes, tuple[Key, Callable[[], Flow[Written]]]] = {}
        self._has_ended = False
        self.results: Results = Results()

    def put(
        self,
        key: Key,
        value: T,
        *,
        context: Auto | None = AUTO,
        w: Level | None = None,
        sites: Level | None = None,
        durable: bool | None = None,
        ttl: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> None:
        """Queue a put. If a key is changed more than once, only the last change is sent."""
        options = WriteArgs(w=w, durable=durable, ttl=ttl, timeout=timeout, sites=sites)
        self._add(key, operations.prepared_put(self._view._calls, key, value, context, options))

    def delete(
        self,
        key: Key,
        *,
        context: Auto | None = AUTO,
        w: Level | None = None,
        sites: Level | None = None,
        durable: bool | None = None,
        timeout: Seconds | None = None,
    ) -> None:
        """Queue a delete."""
        options = WriteArgs(w=w, durable=durable, timeout=timeout, sites=sites)
        self._add(key, partial(operations.delete, self._view._calls, key, context, options))

    def _add(self, key: Key, begin: Callable[[], Flow[Written]]) -> None:
        if self._has_ended:
            raise ConfigurationError(
                "this batch's `with` block has ended: open a new block to make more changes"
            )
        self._flows[self._view._calls.full_key(key)] = key, begin

    def _all(self) -> BatchFlow:
        flows = ((key, deferred(begin)) for key, begin in self._flows.values())
        return batch(flows, False, self._view._calls.pacing())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {len(self._flows)} changes>"


class Batch[T](BatchBase[T]):
    """Changes that are sent when a `with` block ends. It raises BatchError if one of them fails.

    After the block, `results` has the outcome for each key.
    """

    __slots__ = ()

    def __enter__(self) -> Batch[T]:
        self._has_ended = False
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._has_ended = True
        if kind is None:
            self.results = self._view._driver.run_batch(self._all())
            self.results.check()


class AsyncBatch[T](BatchBase[T]):
    """A batch for the asyncio client. Use `async with`; do not await `put` or `delete`."""

    __slots__ = ()

    async def __aenter__(self) -> AsyncBatch[T]:
        self._has_ended = False
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._has_ended = True
        if kind is None:
            self.results = await self._view._driver.run_batch(self._all())
            self.results.check()
