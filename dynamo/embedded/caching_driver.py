"""Drivers that complete gets from a `ReadCache`, and pass everything else to the client's driver.

A flow cannot tell a hit from a response, so it merges siblings and records the causal context as
usual. Reads that are part of a conditional write, and traced reads, always go to the node.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.view import View
from dynamo.client.deadlines import now_ms
from dynamo.client.drivers.thread_driver import BlockingDriver
from dynamo.client.protocol.metrics import ClientMetrics
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.embedded.read_cache import ReadCache

BatchFlow = Generator[list[Op], list[Op], Any]


class CachingDriver:
    """The driver of a blocking client that has a cache."""

    def __init__(self, driver: Any, cache: ReadCache) -> None:
        self._driver = driver
        self._cache = cache
        self._steps_sent = 0
        self.callers, self.clock = driver.callers, driver.clock

    def __getattr__(self, name: str) -> Any:
        return getattr(self._driver, name)

    @property
    def metrics(self) -> ClientMetrics:
        """The driver's metrics, with those of the cache."""
        metrics: ClientMetrics = self._driver.metrics
        cache = self._cache
        metrics.events.update(
            cache_hits=cache.hits, cache_misses=cache.misses, cache_bytes=cache.size
        )
        return metrics

    def close(self) -> None:
        """Close the cache and the driver."""
        self._cache.close()
        self._driver.close()

    def run(self, flow: Flow[Any]) -> Any:
        """Run a flow."""
        return self._driver.run(self._cached(flow))

    def run_batch(self, flow: BatchFlow) -> Any:
        """Run a batch flow."""
        return self._driver.run_batch(self._cached_batch(flow))

    def _cached(self, flow: Flow[Any]) -> Flow[Any]:
        try:
            op = next(flow)
            while True:
                if (token := self._serve(op)) is not None:
                    self._steps_sent += 1
                    yield op
                    self._cache.record(op, token)
                op = flow.send(op)
        except StopIteration as stop:
            return stop.value

    def _cached_batch(self, flow: BatchFlow) -> BatchFlow:
        tokens: dict[Op, bytes] = {}  # of the operations in flight
        try:
            ops = next(flow)
            while True:
                hits, misses = [], []
                for op in ops:
                    # A hit waits for the next response, which in a watch could take long.
                    token = b"" if op.batch_entry is None else self._serve(op)
                    if token is None:
                        hits.append(op)
                    else:
                        misses.append(op)
                        tokens[op] = token
                finished = []
                if tokens or not hits:
                    self._steps_sent += 1
                    finished = yield misses
                for op in finished:
                    self._cache.record(op, tokens.pop(op))
                ops = flow.send(hits + finished)
        except StopIteration as stop:
            return stop.value

    def _serve(self, op: Op) -> bytes | None:
        """Complete an operation and return None, or else return its token for `record`."""
        if op.kind is not m.Get or op.ticket is not None or op.notes is not None or op.pin:
            return b""
        cache, at_ms = self._cache, now_ms()
        entry = cache.lookup(op.key, op.params, at_ms)
        if entry is None or op.deadline_ms <= at_ms or not self._accepts(op):
            cache.misses += 1
            return cache.table.token(op.key, at_ms)
        cache.hits += 1
        values = [list(value) for value in entry.values]
        op.response = m.GetOk(
            req=0,
            context=entry.context,
            values=values,
            acked=[entry.node],
            identical=entry.identical,
            expiry_origin=entry.expiry_origin,
        )
        op.started_ms = op.ended_ms = at_ms
        op.done = True
        return None

    def _accepts(self, op: Op) -> bool:
        """Bind an operation's session or batch to the ring. False if it began on another ring."""
        if op.binding is None:
            return True
        ring = self._driver.engine.discovery.ring_id
        op.binding.bind(ring)
        return op.binding.error(ring) is None


class AsyncCachingDriver(CachingDriver):
    """The driver of an asyncio client that has a cache. It imports asyncio only when it is used."""

    async def run(self, flow: Flow[Any]) -> Any:
        """Run a flow."""
        return await self._yielding(super().run(flow))

    async def run_batch(self, flow: BatchFlow) -> Any:
        """Run a batch flow."""
        return await self._yielding(super().run_batch(flow))

    async def _yielding(self, call: Any) -> Any:
        """Let other tasks run even after a hit. A task that polls a key would block the loop."""
        import asyncio

        steps = self._steps_sent
        try:
            return await call
        finally:
            if self._steps_sent == steps:
                await asyncio.sleep(0)

    def _accepts(self, op: Op) -> bool:
        """Also leave the first call in another event loop to the driver."""
        import asyncio

        return self.callers.loop is asyncio.get_running_loop() and super()._accepts(op)


def attach(client: View[Any], cache: ReadCache) -> None:
    """Give a new client a cache, which the views that are derived from it share."""
    driver, kind = client._driver, CachingDriver
    if isinstance(driver, BlockingDriver):
        driver.callers.cached_get = cache.get
    else:
        kind = AsyncCachingDriver
    client._driver = client._calls.driver = kind(driver, cache)
