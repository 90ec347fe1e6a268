"""Clients that run on a virtual clock, for fakes and simulated rings.

Codecs, contexts, merge functions and batches use the same code as `dynamo.Client` and
`dynamo.AsyncClient`. Only the sockets are replaced, by a transport that executes operations and
supplies the time.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol, cast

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
from dynamo.client.protocol.queues import OpenOps, held_by


class Transport(Protocol):
    """Executes one client's operations on a virtual clock."""

    @property
    def clock(self) -> Clock:
        """The client's virtual clock."""

    @property
    def metrics(self) -> ClientMetrics:
        """The client's metrics."""

    @property
    def engine(self) -> Engine | None:
        """The underlying protocol engine, if there is one."""

    def wall_ms(self) -> int:
        """Return the Unix time by which values expire, in milliseconds."""

    def begin_all(self, ops: list[Op], ended: Callable[[Op], None]) -> None:
        """Start operations. `ended` is called as each completes, possibly before this returns."""

    def cancel(self, op: Op) -> None:
        """Abandon an operation in any state; see `Engine.cancel`."""

    def close(self) -> None:
        """Fail all operations in flight."""


class BlockingTransport(Transport, Protocol):
    """A transport for blocking clients."""

    def wait(self, ready: Callable[[], bool]) -> None:
        """Let virtual time pass until `ready()`."""


class VirtualCallClock:
    """The `CallClock` of a transport."""

    def __init__(self, transport: Transport) -> None:
        self._clock = transport.clock
        self.until_ms = transport.clock.until_ms
        self.wall_ms = transport.wall_ms

    def now_ms(self) -> int:
        return self._clock.now_ms


class VirtualDriver:
    """The virtual-time counterpart of `thread_driver.BlockingDriver`, shared by all views of a
    client.
    """

    def __init__(self, transport: BlockingTransport) -> None:
        self.callers = Callers()
        self.closed = False
        self.clock = VirtualCallClock(transport)
        self.transport = transport
        self.metrics = transport.metrics
        self.engine = transport.engine

    def run[R](self, flow: Flow[R]) -> R:
        """Run a flow to completion."""
        queued: Op | None = None  # the last operation that had a ticket
        try:
            op = next(flow)
            while True:
                if op.ticket is not None:
                    queued = op
                op = flow.send(self.run_op(op))
        except StopIteration as stop:
            return cast(R, stop.value)
        except BaseException:
            for op in held_by(queued):
                self.transport.cancel(op)
            raise

    def run_op(self, op: Op) -> Op:
        """Execute one operation and return it finished."""
        self._exchange([op], [])
        return op

    def run_batch(self, flow: BatchFlow) -> Results:
        """Execute a batch."""
        done: list[Op] = []
        open_ops = OpenOps()
        try:
            ops = next(flow)
            while True:
                open_ops.started(ops)
                self._exchange(ops, done)
                ended = done[:]
                del done[: len(ended)]  # another thread may have appended since
                open_ops.finished(ended)
                ops = flow.send(ended)
        except StopIteration as stop:
            return cast(Results, stop.value)
        finally:
            for op in open_ops.to_cancel():  # the batch ended early
                self.transport.cancel(op)

    def _exchange(self, ops: list[Op], done: list[Op]) -> None:
        """Start `ops`, and return once at least one operation has finished into `done`."""
        if self.closed:
            raise ClientClosed("the client is closed")
        finished = False
        try:
            self.transport.begin_all(ops, done.append)
            if not done:
                self.transport.wait(lambda: bool(done))
            finished = True
        finally:
            if not finished:
                for op in ops:
                    self.transport.cancel(op)

    def close(self) -> None:
        """Fail all operations in flight."""
        if not self.closed:
            self.closed = True
            self.transport.close()


class VirtualBucket[T](Bucket[T]):
    """`dynamo.Bucket` under virtual time."""

    __slots__ = ()

    def _view(self) -> Callable[..., Any]:
        return VirtualBucket


class VirtualClient(VirtualBucket[Any], Client):
    """`dynamo.Client` under virtual time."""

    __slots__ = ()

    def __init__(
        self, transport: BlockingTransport, options: Options, merge: Any, codec: Any
    ) -> None:
        coder, chosen = _coder_and_merge(options, merge, codec)
        View.__init__(self, VirtualDriver(transport), options, coder, chosen, options.bucket)
        if options.wait_ms:
            self.ping(options.wait_ms / 1000)


def _coder_and_merge(options: Options, merge: Any, codec: Any) -> tuple[Coder, Merge | None]:
    return Coder(options.codec if codec is None else codec), checked_merge(merge)


# --- asyncio --------------------------------------------------------------------------------------


class AsyncioTransport(Transport, Protocol):
    """A transport for asyncio clients."""

    def create_future(self) -> Any:
        """Return a future of the event loop that runs on the ring's virtual time."""


class VirtualAsyncioDriver:
    """The virtual-time counterpart of `asyncio_driver.AsyncioDriver`."""

    def __init__(self, transport: AsyncioTransport) -> None:
        self.callers = Callers()
        self.closed = False
        self.clock = VirtualCallClock(transport)
        self.transport = transport
        self.metrics = transport.metrics
        self.engine = transport.engine

    async def run[R](self, flow: Flow[R]) -> R:
        """Execute a flow in this task."""
        queued: Op | None = None  # the last operation that had a ticket
        try:
            op = next(flow)
            while True:
                if op.ticket is not None:
                    queued = op
                op = flow.send(await self.run_op(op))
        except StopIteration as stop:
            return cast(R, stop.value)
        except BaseException:
            for op in held_by(queued):
                self.transport.cancel(op)
            raise

    async def run_op(self, op: Op) -> Op:
        """Execute one operation and return it finished."""
        done: list[Op] = []
        await self._exchange([op], done, {op: None})
        return op

    async def run_batch(self, flow: BatchFlow) -> Results:
        """Execute a batch in this task."""
        done: list[Op] = []
        open_ops = OpenOps()
        try:
            ops = next(flow)
            while True:
                open_ops.started(ops)
                await self._exchange(ops, done, open_ops.pending)
                ended, done[:] = done[:], []
                open_ops.finished(ended)
                ops = flow.send(ended)
        except StopIteration as stop:
            return cast(Results, stop.value)
        finally:
            for op in open_ops.to_cancel():
                self.transport.cancel(op)

    async def _exchange(self, ops: list[Op], done: list[Op], under_way: dict[Op, None]) -> None:
        if self.closed:
            raise ClientClosed("the client is closed")
        future = self.transport.create_future()

        def ended(op: Op) -> None:
            done.append(op)
            if not op.waiter.done():  # the future of the exchange that is waiting now
                op.waiter.set_result(None)

        finished = False
        try:
            for op in under_way:
                op.waiter = future
            self.transport.begin_all(ops, ended)
            if not done:
                await future
            finished = True
        finally:
            if not finished:
                for op in under_way:
                    self.transport.cancel(op)

    def close(self) -> None:
        """Fail all operations in flight."""
        if not self.closed:
            self.closed = True
            self.transport.close()


class VirtualAsyncBucket[T](AsyncBucket[T]):
    """`dynamo.AsyncBucket` under virtual time."""

    __slots__ = ()

    def _view(self) -> Callable[..., Any]:
        return VirtualAsyncBucket


class VirtualAsyncClient(VirtualAsyncBucket[Any], AsyncClient):
    """`dynamo.AsyncClient` under virtual time."""

    __slots__ = ()

    def __init__(
        self, transport: AsyncioTransport, options: Options, merge: Any, codec: Any
    ) -> None:
        coder, chosen = _coder_and_merge(options, merge, codec)
        View.__init__(self, VirtualAsyncioDriver(transport), options, coder, chosen, options.bucket)
