"""Counts the work and bytes per call when clients share keys, and when a node is down.

Real asyncio clients call real nodes in this process, in virtual time. A frame takes a millisecond,
so that calls overlap. The bytes are those of all frames between clients and nodes, and among nodes.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, NamedTuple
from unittest.mock import patch

import zmq

import dynamo
from bench.micro.client_counts import URL, ScriptedNodes, VirtualLoop, connecting_to
from bench.micro.meters import Meter
from bench.micro.node_counts import FramedRing, framed_ring
from dynamo.client import deadlines

DETECTION_MS = 15_000  # until the other nodes consider a stopped node down
ZIPF_THETA = 0.99

Call = Callable[[Any, str, bytes], Awaitable[object]]  # takes a bucket, a key and a value


async def put(kv: Any, key: str, value: bytes) -> None:
    await kv.put(key, value)


async def delete(kv: Any, key: str, value: bytes) -> None:
    await kv.delete(key)


async def read_or_put(kv: Any, key: str, value: bytes) -> None:
    await (kv.read(key) if value[0] % 2 else kv.put(key, value))


async def put_siblings(kv: Any, key: str, value: bytes) -> None:
    for sibling in (value, value[::-1]):
        await kv.put(key, sibling, context=None)


async def get_merged(kv: Any, key: str, value: bytes) -> None:
    await kv.with_options(write_back=True).get(key, merge=max)


async def fill_if_missing(kv: Any, key: str, value: bytes) -> None:
    if not (await kv.read(key)).exists:
        await kv.put(key, bytes(len(value)))


async def fill_set(kv: Any, key: str, value: bytes) -> None:
    await kv.set(key).add(*(f"member{number}" for number in range(1_000)))


async def read_set(kv: Any, key: str, value: bytes) -> None:
    await kv.set(key).value


class Workload(NamedTuple):
    call: Call
    calls: int
    prepare: Call | None = None  # what another client has done with each key
    keys: int = 1  # chosen by Zipf's law; with 0, each call has its own key
    clients: int = 1
    tasks: int = 1  # of each client
    size: int = 100
    warm_up: int = 0  # uncounted calls, after which the clients have read the popular keys
    conflicts: str = "siblings"
    is_node_down: bool = False
    counts_client: bool = False  # instead of the nodes


YCSB_A = Workload(read_or_put, 256, put, keys=2_000, tasks=64, warm_up=1_024)
WORKLOADS = {
    "nodes: 32 readers of a conflict": Workload(
        get_merged, 256, put_siblings, clients=32, size=1_000
    ),
    "nodes: delete of an unread 1 MB": Workload(delete, 4, put, keys=0, size=1_000_000),
    "nodes: YCSB A": YCSB_A,
    "nodes: YCSB A, last write wins": YCSB_A._replace(conflicts="newest"),
    "nodes: 64 clients fill one key": Workload(fill_if_missing, 64, clients=64, size=10_000),
    "nodes: put, one node down": Workload(put, 256, keys=0, tasks=64, is_node_down=True),
    "client: read of a set of 1,000": Workload(read_set, 8, fill_set, counts_client=True),
}


class RealNodes(ScriptedNodes):
    """Passes the clients' frames to a ring. `meter` counts the work of one of the two sides."""

    def __init__(self, ring: FramedRing, counts_client: bool) -> None:
        super().__init__()
        self._ring, self._counts_client = ring, counts_client
        self._is_counting = False

    def respond(self) -> None:
        """Let a millisecond pass."""
        self._count(False)
        self.clock_ns[deadlines._CLOCK] += 1_000_000
        for name, socket in self._sockets.items():
            while int(socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
                self._ring.receive(name, *socket.recv_multipart())
        self._count(not self._counts_client)
        responses = self._ring.tick()
        self._count(self._counts_client)
        for name, client, frame in responses:
            self._sockets[name].send_multipart([client, frame])

    def _count(self, is_counted: bool) -> None:
        if self.meter is not None and is_counted != self._is_counting:
            self._is_counting = is_counted
            (self.meter.start if is_counted else self.meter.stop)()

    def measure(self, meter: Meter, run: Callable[[], object]) -> None:
        before, self.meter = self._ring.frame_bytes, meter
        self._count(self._counts_client)
        try:
            run()
        finally:
            self._count(False)
            self.meter = None
        meter.frame_bytes = self._ring.frame_bytes - before


def _keys(workload: Workload, rng: random.Random) -> list[str]:
    calls = workload.warm_up + workload.calls
    numbers = list(range(workload.keys or calls))
    if workload.keys:
        weights = [(number + 1) ** -ZIPF_THETA for number in numbers]
        numbers = rng.choices(numbers, weights, k=calls)
    return [f"key{number}" for number in numbers]


async def _run(
    clients: list[Any], tasks: int, call: Call, items: Iterator[tuple[str, bytes]]
) -> None:
    """Make a call for each item. The tasks of a client share its contexts, as in `dynamo bench`."""

    async def task(kv: Any, caller: Any) -> None:
        with caller:
            for key, value in items:
                await call(kv, key, value)

    callers = [(kv, dynamo.request()) for kv in clients]
    await asyncio.gather(*(task(*caller) for caller in callers * tasks))


def measure(name: str, meter: Meter) -> int:
    """Run a workload, and return the number of calls that `meter` counted."""
    workload, rng = WORKLOADS[name], random.Random(1)
    items = [(key, rng.randbytes(workload.size)) for key in _keys(workload, rng)]
    with ExitStack() as stack:
        stack.enter_context(patch.object(os, "urandom", rng.randbytes))
        ring = stack.enter_context(framed_ring(3))
        if workload.is_node_down:
            ring.stop("n3", DETECTION_MS)
        nodes = stack.enter_context(connecting_to(RealNodes(ring, workload.counts_client)))
        run = stack.enter_context(closing(VirtualLoop(nodes))).run_until_complete
        other, *clients = (dynamo.connect_async(URL, key="") for _ in range(1 + workload.clients))
        for client in (other, *clients):
            stack.callback(lambda client=client: run(client.aclose()))
        if workload.conflicts != "siblings":
            run(other.set_properties(conflicts=workload.conflicts))
        if workload.prepare:
            run(_run([other], 16, workload.prepare, iter(dict(items).items())))
        for _ in range(2):  # the clients connect, and learn the ring
            run(_run(clients, 1, lambda kv, key, _: kv.get(key), iter([("x", b"")] * len(clients))))
        call_each = partial(_run, clients, workload.tasks, workload.call)
        run(call_each(iter(items[: workload.warm_up])))
        nodes.measure(meter, lambda: run(call_each(iter(items[workload.warm_up :]))))
    return workload.calls
