"""Pickling of clients, so that they can be passed to other processes.

    pool.submit(work, kv, "a")      # the worker gets a client with the same ring and options

Only the configuration is pickled; an access key is referenced by its file path. The unpickled
client starts without read contexts and can be closed independently. Unpickled copies of
the same client share connections, and the most recently used connections stay open until the
process exits, so tasks do not have to reconnect.

Unpickling must never fail, because `multiprocessing.Pool` hangs on a task that it cannot unpickle.
A missing key file is therefore reported by the first call.
"""

from __future__ import annotations

import dataclasses
import threading
from collections import OrderedDict
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, cast
from weakref import WeakValueDictionary

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import CallContext
from dynamo.client.calls.view import View
from dynamo.client.causality.callers import Callers
from dynamo.client.deadlines import SystemClock
from dynamo.client.drivers.thread_driver import BlockingDriver
from dynamo.client.encoding.codec import Coder
from dynamo.client.errors import ClientClosed, WrongType
from dynamo.client.options import Options
from dynamo.client.origin import after_atexit, keep, notify_on_fork, reset_on_fork
from dynamo.client.protocol.metrics import ClientMetrics
from dynamo.client.protocol.op import Op

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from dynamo.client.drivers.asyncio_driver import AsyncioDriver
    from dynamo.client.protocol.engine import Engine


KEPT_MAX = 8  # clients whose connections stay open while unused


# --- pickling -------------------------------------------------------------------------------------


class Picklable:
    """A mixin that makes a client or bucket picklable and copyable. Copies share connections."""

    __slots__ = ()

    if TYPE_CHECKING:
        _driver: Any
        _calls: CallContext
        name: str

    _unpickled_driver: ClassVar[type[_UnpickledBase]]  # differs per driver

    def __reduce__(self) -> Any:
        ident = getattr(self._driver, "ident", None)
        if ident is None:
            raise WrongType(
                f"a {type(self).__name__} cannot be pickled, because its data is in this process: "
                "create a new one in the other process"
            )
        calls = self._calls
        options = calls.options
        if options.key:
            options = dataclasses.replace(
                options, key=str(Path(options.key).expanduser().absolute())
            )
        given = {
            field.name: getattr(options, field.name)
            for field in dataclasses.fields(options)
            if getattr(options, field.name) != field.default
        }
        seen = None
        if calls.session is not None:
            from dynamo.client.calls.guarantees import Session, SessionContexts  # imported lazily

            session = Session(calls.session._limit)
            session.memory = cast(SessionContexts, calls.session)
            seen = session.to_token(), calls.session._limit
        coder = cast(Coder, calls.coder)
        codec = coder._custom or coder.name
        parts = type(self), ident, given, codec, coder.type, calls.merge, self.name, seen
        return _arrived, (*parts, calls.group_prefix), getattr(self, "__dict__", None) or None

    def __copy__(self) -> Any:
        duplicate = object.__new__(type(self))
        state = object.__getstate__(self)
        for part in state if isinstance(state, tuple) else (state,):
            for name, value in (part or {}).items():
                setattr(duplicate, name, value)
        return duplicate

    def __deepcopy__(self, memo: Any) -> Any:
        return self.__copy__()


def _arrived(
    kind: Any,
    ident: bytes,
    given: dict[str, Any],
    codec: Any,
    type_: Any,
    merge: Any,
    name: str,
    seen: tuple[str, int] | None,
    group: bytes = b"",
) -> Any:
    """Rebuild a pickled client or bucket."""
    options = Options(**given)
    view = object.__new__(kind)
    View.__init__(
        view, kind._unpickled_driver(ident, options), options, Coder(codec, type_), merge, name
    )
    view._calls.group_prefix = group
    if seen is not None:
        from dynamo.client.calls.guarantees import Session

        view._join(Session.from_token(*seen))
    return view


# --- unpickled clients ----------------------------------------------------------------------------


class _UnpickledBase:
    """Replaces the driver of an unpickled client, and delegates calls to a shared driver."""

    def __init__(self, ident: bytes, options: Options) -> None:
        self.ident = ident
        self.callers = Callers()
        self.clock = SystemClock()
        self.closed = False
        self._options = options
        self._driver: BlockingDriver | AsyncioDriver | None = None

    @property
    def metrics(self) -> ClientMetrics:
        """The combined metrics of all clients that share the connections."""
        return ClientMetrics() if self._driver is None else self._driver.metrics

    @property
    def engine(self) -> Engine | None:
        return None if self._driver is None else self._driver.engine

    def close(self) -> None:
        """Reject further calls, leaving the shared connections open."""
        self.closed = True

    def _check(self) -> None:
        if self.closed:
            raise ClientClosed("the client is closed")


class UnpickledDriver(_UnpickledBase):
    """The driver of an unpickled blocking client."""

    _driver: BlockingDriver | None

    def run[R](self, flow: Flow[R]) -> R:
        """Execute a flow in this thread."""
        return self._shared().run(flow)

    def run_op(self, op: Op) -> Op:
        """Execute one operation and return it finished."""
        return self._shared().run_op(op)

    def run_batch[R](self, flow: Generator[list[Op], list[Op], R]) -> R:
        """Execute a batch in this thread."""
        return self._shared().run_batch(flow)

    def _shared(self) -> BlockingDriver:
        self._check()
        if self._driver is None:
            self._driver = _shared_drivers.get(self.ident, self._options)
        return self._driver


class _SharedDrivers:
    """Shared drivers by original client. A driver closes once it is neither in use nor cached."""

    def __init__(self) -> None:
        self._lock = reset_on_fork(threading.RLock())
        self._all: WeakValueDictionary[bytes, BlockingDriver] = WeakValueDictionary()
        self._kept: OrderedDict[bytes, BlockingDriver] = OrderedDict()

    def get(self, ident: bytes, options: Options) -> BlockingDriver:
        """The driver for all unpickled copies of one client."""
        dropped = None  # finalized after the lock is released
        with self._lock:
            driver = self._all.get(ident)
            if driver is None:
                driver = self._all[ident] = BlockingDriver(options)
                driver.created_at = ""  # suppresses the ResourceWarning
            self._kept[ident] = driver
            self._kept.move_to_end(ident)
            if len(self._kept) > KEPT_MAX:
                dropped = self._kept.popitem(last=False)
        del dropped
        return driver

    def close(self) -> None:
        """Close all drivers at process exit."""
        for driver in list(self._all.values()):
            driver.close()


_shared_drivers = _SharedDrivers()
after_atexit(_shared_drivers.close)


# --- asyncio --------------------------------------------------------------------------------------


class UnpickledAsyncioDriver(_UnpickledBase):
    """The driver of an unpickled asyncio client. Connections are shared within one event loop."""

    async def run[R](self, flow: Flow[R]) -> R:
        """Execute a flow in this task."""
        with self._shared() as driver:
            return await driver.run(flow)

    async def run_op(self, op: Op) -> Op:
        """Execute one operation and return it finished."""
        with self._shared() as driver:
            return await driver.run_op(op)

    async def run_batch[R](self, flow: Generator[list[Op], list[Op], R]) -> R:
        """Execute a batch in this task."""
        with self._shared() as driver:
            return await driver.run_batch(flow)

    def _shared(self) -> _LoopDriver:
        self._check()
        shared = _loop_drivers.get(self.ident, self._options)
        self._driver = shared.driver
        return shared


class _LoopDriver:
    """A driver and its number of calls in flight. Accessed only from its own event loop."""

    def __init__(self, driver: AsyncioDriver, loop: AbstractEventLoop) -> None:
        self.driver = driver
        self.loop = loop
        self._calls = 0
        self._kept = True

    def __enter__(self) -> AsyncioDriver:
        self._calls += 1
        return self.driver

    def __exit__(self, *_: object) -> None:
        self._calls -= 1
        self._close_unused()

    def release(self) -> None:
        """Close the driver after its last call."""
        self._kept = False
        self._close_unused()

    def _close_unused(self) -> None:
        if not self._kept and not self._calls:
            self.driver.close()


class _LoopDrivers:
    """Shared drivers by original client and event loop."""

    def __init__(self) -> None:
        self._lock = reset_on_fork(threading.RLock())
        self._kept: OrderedDict[tuple[bytes, AbstractEventLoop], _LoopDriver] = OrderedDict()
        notify_on_fork(self)

    def forked(self) -> None:
        """Discard the parent's drivers after a fork."""
        keep(self._kept)
        self._kept = OrderedDict()

    def get(self, ident: bytes, options: Options) -> _LoopDriver:
        """The driver for all unpickled copies of one client in the running loop."""
        import asyncio

        from dynamo.client.drivers.asyncio_driver import AsyncioDriver

        loop = asyncio.get_running_loop()
        with self._lock:
            shared = self._kept.get((ident, loop))
            if shared is None:
                self._make_room()
                driver = AsyncioDriver(options)
                driver.created_at = ""  # suppresses the ResourceWarning
                shared = self._kept[ident, loop] = _LoopDriver(driver, loop)
            self._kept.move_to_end((ident, loop))
            return shared

    def _make_room(self) -> None:
        over = [key for key, each in self._kept.items() if each.loop.is_closed()]
        for key in over:
            self._kept.pop(key).driver.close()
        if len(self._kept) >= KEPT_MAX:
            _, oldest = self._kept.popitem(last=False)
            with suppress(RuntimeError):  # its loop just closed; connections close at exit
                oldest.loop.call_soon_threadsafe(oldest.release)

    def close(self) -> None:
        """Close all drivers at process exit."""
        for each in list(self._kept.values()):
            each.driver.close()


_loop_drivers = _LoopDrivers()
after_atexit(_loop_drivers.close)
