"""Pickling of clients, so that they can be passed to other processes.

    pool.submit(work, kv, "a")      # the worker gets a client with the same ring and options

Only the configuration is pickled; an access key is referenced by its file path. The unpickled
client (an "arrival") starts without read contexts and can be closed independently. Arrivals from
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
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar, cast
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
from dynamo.client.origin import after_atexit, freed_in_children, keep, told_of_forks
from dynamo.client.protocol.metrics import ClientMetrics
from dynamo.client.protocol.op import Op

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from dynamo.client.drivers.asyncio_driver import AsyncioDriver
    from dynamo.client.protocol.engine import Engine

R = TypeVar("R")

KEPT_MAX = 8  # clients whose connections stay open while unused


# --- pickling -------------------------------------------------------------------------------------


class Picklable:
    """A mixin that makes a client or bucket picklable and copyable. Copies share connections."""

    __slots__ = ()

    if TYPE_CHECKING:
        _core: Any
        _calls: CallContext
        name: str

    _arrival: ClassVar[type[_Arrival]]  # differs per driver

    def __reduce__(self) -> Any:
        ident = getattr(self._core, "ident", None)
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
            from dynamo.client.calls.guarantees import Floors, Session  # imported lazily

            session = Session(calls.session._limit)
            session.memory = cast(Floors, calls.session)
            seen = session.to_token(), calls.session._limit
        coder = cast(Coder, calls.coder)
        codec = coder._custom or coder.name
        parts = type(self), ident, given, codec, coder.type, calls.merge, self.name, seen
        return _arrived, (*parts, calls.group_prefix), getattr(self, "__dict__", None) or None

    def __copy__(self) -> Any:
        twin = object.__new__(type(self))
        state = object.__getstate__(self)
        for part in state if isinstance(state, tuple) else (state,):
            for name, value in (part or {}).items():
                setattr(twin, name, value)
        return twin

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
    View.__init__(view, kind._arrival(ident, options), options, Coder(codec, type_), merge, name)
    view._calls.group_prefix = group
    if seen is not None:
        from dynamo.client.calls.guarantees import Session

        view._join(Session.from_token(*seen))
    return view


# --- unpickled clients ----------------------------------------------------------------------------


class _Arrival:
    """Replaces the core of an unpickled client, and delegates calls to a shared core."""

    def __init__(self, ident: bytes, options: Options) -> None:
        self.ident = ident
        self.callers = Callers()
        self.clock = SystemClock()
        self.closed = False
        self._options = options
        self._core: BlockingDriver | AsyncioDriver | None = None

    @property
    def figures(self) -> ClientMetrics:
        """The combined metrics of all clients that share the connections."""
        return ClientMetrics() if self._core is None else self._core.figures

    @property
    def engine(self) -> Engine | None:
        return None if self._core is None else self._core.engine

    def close(self) -> None:
        """Reject further calls, leaving the shared connections open."""
        self.closed = True

    def _check(self) -> None:
        if self.closed:
            raise ClientClosed("the client is closed")


class UnpickledDriver(_Arrival):
    """The core of an unpickled blocking client."""

    _core: BlockingDriver | None

    def run(self, flow: Flow[R]) -> R:
        """Execute a flow in this thread."""
        return self._shared().run(flow)

    def one(self, op: Op) -> Op:
        """Execute one operation and return it finished."""
        return self._shared().one(op)

    def run_batch(self, flow: Generator[list[Op], list[Op], R]) -> R:
        """Execute a batch in this thread."""
        return self._shared().run_batch(flow)

    def _shared(self) -> BlockingDriver:
        self._check()
        if self._core is None:
            self._core = _cores.get(self.ident, self._options)
        return self._core


class _Cores:
    """Shared cores by original client. A core closes once it is neither in use nor cached."""

    def __init__(self) -> None:
        self._lock = freed_in_children(threading.RLock())
        self._all: WeakValueDictionary[bytes, BlockingDriver] = WeakValueDictionary()
        self._kept: OrderedDict[bytes, BlockingDriver] = OrderedDict()

    def get(self, ident: bytes, options: Options) -> BlockingDriver:
        """The core for all arrivals of one client."""
        dropped = None  # finalized after the lock is released
        with self._lock:
            core = self._all.get(ident)
            if core is None:
                core = self._all[ident] = BlockingDriver(options)
                core.created_at = ""  # suppresses the ResourceWarning
            self._kept[ident] = core
            self._kept.move_to_end(ident)
            if len(self._kept) > KEPT_MAX:
                dropped = self._kept.popitem(last=False)
        del dropped
        return core

    def close(self) -> None:
        """Close all cores at process exit."""
        for core in list(self._all.values()):
            core.close()


_cores = _Cores()
after_atexit(_cores.close)


# --- asyncio --------------------------------------------------------------------------------------


class UnpickledAsyncioDriver(_Arrival):
    """The core of an unpickled asyncio client. Connections are shared within one event loop."""

    async def run(self, flow: Flow[R]) -> R:
        """Execute a flow in this task."""
        with self._shared() as core:
            return await core.run(flow)

    async def one(self, op: Op) -> Op:
        """Execute one operation and return it finished."""
        with self._shared() as core:
            return await core.one(op)

    async def run_batch(self, flow: Generator[list[Op], list[Op], R]) -> R:
        """Execute a batch in this task."""
        with self._shared() as core:
            return await core.run_batch(flow)

    def _shared(self) -> _InLoop:
        self._check()
        found = _in_loops.get(self.ident, self._options)
        self._core = found.core
        return found


class _InLoop:
    """A core and its number of calls in flight. Accessed only from its own event loop."""

    def __init__(self, core: AsyncioDriver, loop: AbstractEventLoop) -> None:
        self.core = core
        self.loop = loop
        self._calls = 0
        self._kept = True

    def __enter__(self) -> AsyncioDriver:
        self._calls += 1
        return self.core

    def __exit__(self, *_: object) -> None:
        self._calls -= 1
        self._close_unused()

    def let_go(self) -> None:
        """Close the core after its last call."""
        self._kept = False
        self._close_unused()

    def _close_unused(self) -> None:
        if not self._kept and not self._calls:
            self.core.close()


class _InLoops:
    """Shared cores by original client and event loop."""

    def __init__(self) -> None:
        self._lock = freed_in_children(threading.RLock())
        self._kept: OrderedDict[tuple[bytes, AbstractEventLoop], _InLoop] = OrderedDict()
        told_of_forks(self)

    def forked(self) -> None:
        """Discard the parent's cores after a fork."""
        keep(self._kept)
        self._kept = OrderedDict()

    def get(self, ident: bytes, options: Options) -> _InLoop:
        """The core for all arrivals of one client in the running loop."""
        import asyncio

        from dynamo.client.drivers.asyncio_driver import AsyncioDriver

        loop = asyncio.get_running_loop()
        with self._lock:
            found = self._kept.get((ident, loop))
            if found is None:
                self._make_room()
                core = AsyncioDriver(options)
                core.created_at = ""  # suppresses the ResourceWarning
                found = self._kept[ident, loop] = _InLoop(core, loop)
            self._kept.move_to_end((ident, loop))
            return found

    def _make_room(self) -> None:
        over = [key for key, each in self._kept.items() if each.loop.is_closed()]
        for key in over:
            self._kept.pop(key).core.close()
        if len(self._kept) >= KEPT_MAX:
            _, oldest = self._kept.popitem(last=False)
            with suppress(RuntimeError):  # its loop just closed; connections close at exit
                oldest.loop.call_soon_threadsafe(oldest.let_go)

    def close(self) -> None:
        """Close all cores at process exit."""
        for each in list(self._kept.values()):
            each.core.close()


_in_loops = _InLoops()
after_atexit(_in_loops.close)
