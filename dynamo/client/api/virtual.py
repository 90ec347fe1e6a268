"""Clients that run on a virtual clock, for fakes and simulated rings.

Codecs, contexts, merge functions and batches use the same code as `dynamo.Client` and
`dynamo.AsyncClient`. Only the sockets are replaced, by a driver that executes operations and
supplies the time.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol, TypeVar, cast

from dynamo.client.api.aio import AsyncBucket, AsyncClient
from dynamo.client.api.blocking import Bucket, Client
from dynamo.client.calls.batch import BatchFlow, Flow
from dynamo.client.calls.call_context import checked_merge
from dynamo.client.calls.results import Results
from dynamo.client.calls.view import View
from dynamo.client.causality.callers import Callers
from dynamo.client.deadlines import Clock
from dynamo.client.encoding.codec import Coder
from dynamo.client.errors import ClientClosed
from dynamo.client.merge import Merge
from dynamo.client.options import Options
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.metrics import ClientMetrics
from dynamo.client.protocol.op import Op

T = TypeVar("T")
R = TypeVar("R")


class Driver(Protocol):
    """Executes one client's operations on a virtual clock."""

    @property
    def clock(self) -> Clock:
        """The client's virtual clock."""

    @property
    def figures(self) -> ClientMetrics:
        """The client's metrics."""

    @property
    def engine(self) -> Engine | None:
        """The underlying protocol engine, if there is one."""

    def wall_ms(self) -> int:
        """Return the Unix time by which values expire, in milliseconds."""

    def begin(self, op: Op, ended: Callable[[Op], None]) -> None:
        """Start an operation. `ended` is called when it completes, possibly before this returns."""

    def cancel(self, op: Op) -> None:
        """Abandon an operation."""

    def close(self) -> None:
        """Fail all operations in flight."""


class Waiting(Driver, Protocol):
    """A driver for blocking clients."""

    def wait(self, ready: Callable[[], bool]) -> None:
        """Let virtual time pass until `ready()`."""


class VirtualCallClock:
    """The `CallClock` of a driver."""

    def __init__(self, driver: Driver) -> None:
        self._clock = driver.clock
        self.until_ms = driver.clock.until_ms
        self.wall_ms = driver.wall_ms

    def now_ms(self) -> int:
        return self._clock.now_ms


class Core:
    """The virtual-time counterpart of `thread_driver.BlockingDriver`, shared by all views of a
    client.
    """

    def __init__(self, driver: Waiting) -> None:
        self.callers = Callers()
        self.closed = False
        self.clock = VirtualCallClock(driver)
        self.driver = driver
        self.figures = driver.figures
        self.engine = driver.engine

    def run(self, flow: Flow[R]) -> R:
        """Run a flow to completion."""
        try:
            op = next(flow)
            while True:
                op = flow.send(self.one(op))
        except StopIteration as stop:
            return cast(R, stop.value)

    def one(self, op: Op) -> Op:
        """Execute one operation and return it finished."""
        self._exchange([op], [])
        return op

    def run_batch(self, flow: BatchFlow) -> Results:
        """Execute a batch."""
        done: list[Op] = []
        under_way: dict[Op, None] = {}
        try:
            ops = next(flow)
            while True:
                under_way.update(dict.fromkeys(ops))
                self._exchange(ops, done)
                ended = done[:]
                del done[: len(ended)]  # another thread may have appended since
                for op in ended:
                    del under_way[op]
                ops = flow.send(ended)
        except StopIteration as stop:
            return cast(Results, stop.value)
        finally:
            for op in under_way:  # the batch ended early
                self.driver.cancel(op)

    def _exchange(self, ops: list[Op], done: list[Op]) -> None:
        """Start `ops`, and return once at least one operation has finished into `done`."""
        if self.closed:
            raise ClientClosed("the client is closed")
        finished = False
        try:
            for op in ops:
                self.driver.begin(op, done.append)
            if not done:
                self.driver.wait(lambda: bool(done))
            finished = True
        finally:
            if not finished:
                for op in ops:
                    self.driver.cancel(op)

    def close(self) -> None:
        """Fail all operations in flight."""
        if not self.closed:
            self.closed = True
            self.driver.close()


class VirtualBucket(Bucket[T]):
    """`dynamo.Bucket` under virtual time."""

    __slots__ = ()

    def _view(self) -> Callable[..., Any]:
        return VirtualBucket


class VirtualClient(VirtualBucket[Any], Client):
    """`dynamo.Client` under virtual time."""

    __slots__ = ()

    def __init__(self, driver: Waiting, options: Options, merge: Any, codec: Any) -> None:
        coder, chosen = _ways(options, merge, codec)
        View.__init__(self, Core(driver), options, coder, chosen, options.bucket)
        if options.wait_ms:
            self.ping(options.wait_ms / 1000)


def _ways(options: Options, merge: Any, codec: Any) -> tuple[Coder, Merge | None]:
    return Coder(options.codec if codec is None else codec), checked_merge(merge)


# --- asyncio --------------------------------------------------------------------------------------


class AsyncWaiting(Driver, Protocol):
    """A driver for asyncio clients."""

    def promise(self) -> Any:
        """Return a future of the event loop that runs on the ring's virtual time."""


class AsyncCore:
    """The virtual-time counterpart of `asyncio_driver.AsyncioDriver`."""

    def __init__(self, driver: AsyncWaiting) -> None:
        self.callers = Callers()
        self.closed = False
        self.clock = VirtualCallClock(driver)
        self.driver = driver
        self.figures = driver.figures
        self.engine = driver.engine

    async def run(self, flow: Flow[R]) -> R:
        """Execute a flow in this task."""
        try:
            op = next(flow)
            while True:
                op = flow.send(await self.one(op))
        except StopIteration as stop:
            return cast(R, stop.value)

    async def one(self, op: Op) -> Op:
        """Execute one operation and return it finished."""
        done: list[Op] = []
        await self._exchange([op], done, {op: None})
        return op

    async def run_batch(self, flow: BatchFlow) -> Results:
        """Execute a batch in this task."""
        done: list[Op] = []
        under_way: dict[Op, None] = {}
        try:
            ops = next(flow)
            while True:
                under_way.update(dict.fromkeys(ops))
                await self._exchange(ops, done, under_way)
                ended, done[:] = done[:], []
                for op in ended:
                    del under_way[op]
                ops = flow.send(ended)
        except StopIteration as stop:
            return cast(Results, stop.value)
        finally:
            for op in under_way:
                self.driver.cancel(op)

    async def _exchange(self, ops: list[Op], done: list[Op], under_way: dict[Op, None]) -> None:
        if self.closed:
            raise ClientClosed("the client is closed")
        promise = self.driver.promise()

        def ended(op: Op) -> None:
            done.append(op)
            if not op.waiter.done():  # the future of the exchange that is waiting now
                op.waiter.set_result(None)

        finished = False
        try:
            for op in under_way:
                op.waiter = promise
            for op in ops:
                self.driver.begin(op, ended)
            if not done:
                await promise
            finished = True
        finally:
            if not finished:
                for op in under_way:
                    self.driver.cancel(op)

    def close(self) -> None:
        """Fail all operations in flight."""
        if not self.closed:
            self.closed = True
            self.driver.close()


class VirtualAsyncBucket(AsyncBucket[T]):
    """`dynamo.AsyncBucket` under virtual time."""

    __slots__ = ()

    def _view(self) -> Callable[..., Any]:
        return VirtualAsyncBucket


class VirtualAsyncClient(VirtualAsyncBucket[Any], AsyncClient):
    """`dynamo.AsyncClient` under virtual time."""

    __slots__ = ()

    def __init__(self, driver: AsyncWaiting, options: Options, merge: Any, codec: Any) -> None:
        coder, chosen = _ways(options, merge, codec)
        View.__init__(self, AsyncCore(driver), options, coder, chosen, options.bucket)
