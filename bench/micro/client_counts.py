"""Counts the work that the client does for each request, without nodes and in virtual time.

The real clients and the real importer talk to three scripted nodes over ZeroMQ's `inproc`
transport. The nodes respond only when the client waits, so every run sends the same frames. Their
work is not counted.
"""

from __future__ import annotations

import asyncio
import json
import selectors
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import zmq

import dynamo
from bench.micro.meters import Meter
from dynamo.client import deadlines
from dynamo.client.api.raw import Raw
from dynamo.client.drivers.sockets import Sockets, shared_context
from dynamo.client.drivers.thread_driver import BlockingDriver
from dynamo.client.encoding.codec import Coder
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.operations.bulk.formats import ReadOptions
from dynamo.operations.bulk.import_items import RecordPosition
from dynamo.operations.bulk.import_job import open_import
from dynamo.operations.bulk.importing import Importer
from dynamo.operations.bulk.mapping import FieldOptions

WORKLOADS = (
    "get",
    "put",
    "get_many",
    "put_many",
    "async_get",
    "async_put",
    "tasks_get",
    "tasks_put",
    "import",
)
REQUESTS, SINGLE_REQUESTS = 256, 32  # per measurement
TASKS = 64
PARTITIONS = 16
URL = "dynamo://127.0.0.1:1"  # replaced by an `inproc` address
VALUE = b"v" * 100
_TAG = b"scripted"
_PAYLOAD = Coder().encode("", VALUE)
_STAMP_MS = 1_800_000_000_000


class ScriptedNodes:
    """Three nodes at which every request succeeds, and the clock that their responses advance."""

    def __init__(self) -> None:
        self._id = uuid4().hex  # ZeroMQ releases the endpoints of closed sockets only later
        self.meter: Meter | None = None
        self.clock_ns = {deadlines._CLOCK: 10**15}
        self._sockets = {f"n{i}": shared_context().socket(zmq.ROUTER) for i in (1, 2, 3)}
        for name, socket in self._sockets.items():
            socket.bind(self.endpoint(f"127.0.0.1:{name[1:]}"))

    def endpoint(self, address: str) -> str:
        return f"inproc://{self._id}-{address}"

    def close(self) -> None:
        for socket in self._sockets.values():
            socket.close(0)

    def respond(self) -> None:
        """Respond to each frame that has arrived."""
        if self.meter is not None:
            self.meter.stop()
        self.clock_ns[deadlines._CLOCK] += 2_000_000
        for name, socket in self._sockets.items():
            while int(socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
                client, frame = socket.recv_multipart()
                requests = frames.decode_frame(frame, b"", m.FROM_CLIENT)[3]
                responses = [_response(name, request) for request in requests]
                socket.send_multipart([client, frames.encode_frame(_TAG, name, 1, 0, responses)])
        if self.meter is not None:
            self.meter.start()

    @contextmanager
    def measuring(self, meter: Meter) -> Iterator[None]:
        """Count the client's work in the block."""
        self.meter = meter
        meter.start()
        try:
            yield
        finally:
            meter.stop()
            self.meter = None


def _response(node: str, request: m.Request) -> m.Message:
    if isinstance(request, m.Put):
        return m.PutOk(request.req, request.key * 2, [], [node, "n2"], [], stamp_ms=_STAMP_MS)
    if isinstance(request, m.Get):
        part, check = (1 << 10 | 2, b"checksum") if request.flags & m.DIRECT else (0, b"")
        if request.flags & m.BRIEF:
            return m.GetOk(request.req, b"", [], [node], part, check, expiry_origin=0)
        context, values = request.key * 2, [[_STAMP_MS, _PAYLOAD]]
        return m.GetOk(request.req, context, values, [node], part, check, expiry_origin=0)
    if isinstance(request, m.Status):
        return m.StatusIs(request.req, b'{"buckets": []}')
    members = [[f"n{i}", "127.0.0.1", i] for i in (1, 2, 3)]
    owners = bytes([3, 0, 0, 0, 1, 0, 2]) * PARTITIONS
    limits = [1024, 4 << 20, 10_000]
    return m.RingIs(request.req, "ring", 1, 3, PARTITIONS, 2, 2, members, owners, limits, older=[])


@contextmanager
def connecting_to[Nodes: ScriptedNodes](nodes: Nodes) -> Iterator[Nodes]:
    """Connect new clients to these nodes, and make the blocking driver's waits serve them."""
    with closing(nodes), ExitStack() as stack:

        def connect(_: Sockets, socket: zmq.Socket[bytes], address: str) -> None:
            socket.connect(nodes.endpoint(address))

        def after_responses(wait: Callable[..., Any]) -> Callable[..., Any]:
            def respond_and_wait(*arguments: Any) -> Any:
                nodes.respond()
                return wait(*arguments)

            return respond_and_wait

        clock = SimpleNamespace(clock_gettime_ns=nodes.clock_ns.get, time_ns=time.time_ns)
        stack.enter_context(patch.object(deadlines, "time", clock))
        stack.enter_context(patch.object(Sockets, "_connect", connect))
        for name in ("_select", "_poll_nodes"):
            wait = after_responses(getattr(BlockingDriver, name))
            stack.enter_context(patch.object(BlockingDriver, name, wait))
        yield nodes


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop in the nodes' time, in which they respond whenever it is idle."""

    def __init__(self, nodes: ScriptedNodes) -> None:
        class Selector(selectors.DefaultSelector):
            def select(self, timeout: float | None = None) -> Any:
                if timeout != 0:
                    nodes.respond()
                return super().select(0)

        self._nodes = nodes
        super().__init__(Selector())

    def time(self) -> float:
        return self._nodes.clock_ns[deadlines._CLOCK] / 1e9


def _call(kv: Any, workload: str, keys: list[str], folder: str) -> Callable[[], Any]:
    """Prepare a workload of the blocking client."""
    if workload == "get":
        return lambda: [kv.get(key) for key in keys]
    if workload == "put":
        return lambda: [kv.put(key, VALUE) for key in keys]
    if workload == "get_many":
        return lambda: kv.get_many(keys).check()
    if workload == "put_many":
        return lambda: kv.put_many(dict.fromkeys(keys, VALUE)).check()
    file = Path(folder, "rows.jsonl")
    file.write_text("".join(json.dumps({"key": x, "value": VALUE.decode()}) + "\n" for x in keys))

    def store() -> None:
        start = RecordPosition(1, 1)
        with open_import(str(file), "default", ReadOptions(), FieldOptions(), start) as job:
            importer = Importer(Raw(kv))
            importer.store(job._reader.items(job._rows(lambda _: None)))
            job._reader.find_duplicates()
        assert importer.outcomes == {"written": len(keys)}, importer.outcomes

    return store


async def _run_tasks(kv: Any, workload: str, keys: list[str]) -> None:
    remaining = iter(keys)

    async def task() -> None:
        for key in remaining:
            await (kv.get(key) if workload.endswith("get") else kv.put(key, VALUE))

    await asyncio.gather(*(task() for _ in range(TASKS if workload.startswith("tasks") else 1)))


def measure(workload: str, meter: Meter, scale: int = 1) -> int:
    """Run a workload after a warm-up, and return the number of requests that `meter` counted.

    Gets read the keys that the warm-up has read, and puts write new keys.
    """
    is_single = workload.removeprefix("async_") in ("get", "put")
    count = scale * (SINGLE_REQUESTS if is_single else REQUESTS)
    first = [f"old{number}" for number in range(count)]
    keys = first if "get" in workload else [f"new{number}" for number in range(count)]
    with connecting_to(ScriptedNodes()) as nodes, ExitStack() as stack:
        if workload.startswith(("async", "tasks")):
            loop = stack.enter_context(closing(VirtualLoop(nodes)))
            client = dynamo.connect_async(URL, key="")
            stack.callback(lambda: loop.run_until_complete(client.aclose()))
            loop.run_until_complete(_run_tasks(client, workload, first))
            with nodes.measuring(meter):
                loop.run_until_complete(_run_tasks(client, workload, keys))
        else:
            kv = stack.enter_context(dynamo.connect(URL, key=""))
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            _call(kv, workload, first, folder)()
            call = _call(kv, workload, keys, folder)
            with nodes.measuring(meter):
                call()
    return count
