"""Workloads that count the work of nodes for each request, without sockets and in virtual time.

The nodes run in this process, on RocksDB, and exchange encoded frames. The count is the sum over
all nodes, from decoding a frame to encoding the responses. It excludes the server's event loop,
and most background work, because only a millisecond passes for each frame of requests.
"""

from __future__ import annotations

import random
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from bench.micro.components import BATCH, PAYLOAD, SECRET
from bench.micro.meters import Meter
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.cluster import ring
from dynamo.core.node import ClusterIdentity, Node
from dynamo.storage import Store, open_store

REQUESTS, SINGLE_REQUESTS = 256, 32  # per measurement
PARTITIONS = 16
STARTUP_MS = 7_000  # nodes handle requests differently for their first seconds
WALL_MS = 1_800_000_000_000
TIMEOUT_MS = 950
TTL_MS = 3_600_000
CLUSTER = ClusterIdentity("bench", SECRET)
CLIENT = b"client"

Frames = list[tuple[str, bytes]]  # the receiving node, and a frame from the client
Response = tuple[str, bytes, bytes]  # the node, the client and the frame


class Workload(NamedTuple):
    request: str
    per_frame: int
    nodes: int = 3


WORKLOADS = {
    **{
        f"{request}, {per_frame} per frame": Workload(request, per_frame)
        for per_frame in (1, BATCH)
        for request in ("put", "put with TTL", "overwrite", "get", "coordinated get")
    },
    "put, 9 nodes": Workload("put", BATCH, nodes=9),
    "coordinated get, 9 nodes": Workload("coordinated get", BATCH, nodes=9),
}


class FramedRing:
    """Nodes that exchange frames as their servers would, and a client's requests to them."""

    def __init__(self, stores: dict[str, Store]) -> None:
        config = Config(partitions=PARTITIONS)
        members = [ring.Member(name, "127.0.0.1", i, 100 + i) for i, name in enumerate(stores, 1)]
        self._nodes = {
            me.name: Node(config, me, members, CLUSTER, stores[me.name], random.Random(me.name), 0)
            for me in members
        }
        self._tag = CLUSTER.tag
        self._now_ms = 0
        self._request_ids = count()
        # By node: the client that sent a frame, or b"" for a peer, and the frame.
        self._received: dict[str, list[tuple[bytes, bytes]]] = defaultdict(list)
        self._responses: list[Response] = []
        self.frame_bytes = 0
        while self._now_ms < STARTUP_MS:
            self._advance(100)
        assert all(node.ready for node in self._nodes.values()), "the nodes have not started"

    def encode(self, request: str, contexts: dict[bytes, bytes]) -> Frames:
        """Return the frames in which a client sends a request for each key of `contexts`."""
        table, by_node = self._nodes["n1"].table, defaultdict(list)
        for key, context in contexts.items():
            replicas = table.owners(ring.partition_of(key, PARTITIONS))
            messages = _messages(request, next(self._request_ids), key, context)
            for name, message in zip(replicas, messages, strict=False):
                by_node[name].append(message)
        return [
            (name, frames.encode_frame(self._tag, "client", 0, self._now_ms, messages))
            for name, messages in by_node.items()
        ]

    def send(self, sent: Frames) -> None:
        for name, frame in sent:
            self.receive(name, CLIENT, frame)
        self._advance(1)

    def receive(self, name: str, client: bytes, frame: bytes) -> None:
        self._received[name].append((client, frame))
        self.frame_bytes += len(frame)

    def tick(self) -> list[Response]:
        """Let a millisecond pass, in which each frame makes one hop, and return the responses."""
        self._pass_time(1)
        arrived, self._received = self._received, defaultdict(list)
        for name, received in arrived.items():
            self._turn(name, received)
        responses, self._responses = self._responses, []
        return responses

    def stop(self, name: str, wait_ms: int) -> None:
        """Stop a node, and let the others notice it."""
        del self._nodes[name]
        for _ in range(wait_ms // 100):
            self._advance(100)

    def responses(self) -> list[Any]:
        """Return the responses since the last call, in the order of the requests."""
        received, self._responses = self._responses, []
        decoded = (frames.decode_frame(frame, self._tag, m.TO_CLIENT)[3] for *_, frame in received)
        return sorted((x for messages in decoded for x in messages), key=lambda x: x.req)

    def _advance(self, ms: int) -> None:
        """Advance the time, and run the nodes until no frame is in transit."""
        self._pass_time(ms)
        while self._received:
            name = next(iter(self._received))
            self._turn(name, self._received.pop(name))

    def _pass_time(self, ms: int) -> None:
        self._now_ms += ms
        for name, node in self._nodes.items():
            if node.next_due_ms() <= self._now_ms:
                self._received.setdefault(name, [])

    def _turn(self, name: str, received: list[tuple[bytes, bytes]]) -> None:
        if name not in self._nodes:
            return
        node, now_ms, inbox = self._nodes[name], self._now_ms, []
        for client, frame in received:
            # A new client does not know the ring's tag.
            tag, allowed = (b"", m.FROM_CLIENT) if client else (self._tag, m.FROM_PEER)
            peer, _, _, messages = frames.decode_frame(frame, tag, allowed)
            if not client:
                messages = node.lineage.admit(peer, messages, now_ms)
            inbox += [(client or peer, message, now_ms) for message in messages]
        by_receiver = defaultdict(list)
        for receiver, message in self._step(node, inbox):
            by_receiver[receiver].append(message)
        for receiver, messages in by_receiver.items():
            is_client = type(receiver) is bytes
            stamped = messages if is_client else node.lineage.stamp(messages)
            frame = frames.encode_frame(self._tag, name, node.boot, now_ms, stamped)
            self.frame_bytes += len(frame)
            if is_client:
                self._responses.append((name, receiver, frame))
            else:
                self._received[receiver].append((b"", frame))

    def _step(self, node: Node, inbox: list[Any]) -> list[tuple[Any, m.Message]]:
        """Run a step, unless the inbox is a single read that does not need one."""
        now_ms, wall_ms = self._now_ms, WALL_MS + self._now_ms
        if len(inbox) == 1 and type(inbox[0][1]) is m.Get and now_ms < node.next_due_ms():
            response = node.read_between_steps(now_ms, inbox[0][1], now_ms, wall_ms)
            if response is not None:
                return [(inbox[0][0], response)]
        return node.step(now_ms, inbox, wall_ms)


def _messages(request: str, req: int, key: bytes, context: bytes) -> list[m.Message]:
    """Return what a client sends to the first replicas of the key, with default options."""
    if request.endswith("get"):
        modes = (m.DIRECT, m.DIRECT | m.BRIEF) if request == "get" else (0,)
        return [m.Get(req, TIMEOUT_MS, key, 1, 0, 0, 0, m.SLOPPY | mode) for mode in modes]
    put_id, flags = req.to_bytes(16, "big"), m.SLOPPY | m.PLAIN | m.RESERVE
    ttl_ms = TTL_MS if request == "put with TTL" else 0
    return [
        m.Put(req, TIMEOUT_MS, key, 1, 0, m.AUTO, context, put_id, 0, 0, 0, flags, ttl_ms, PAYLOAD)
    ]


@contextmanager
def framed_ring(nodes: int) -> Iterator[FramedRing]:
    """Start a ring whose stores see no time pass, so that they never adapt to a slow disk."""
    import_module("dynamo.storage.rocks")  # loads the modules that read the clock
    with ExitStack() as stack:
        for name, module in sys.modules.copy().items():
            if name.startswith("dynamo.storage.") and hasattr(module, "perf_counter"):
                stack.enter_context(patch.object(module, "perf_counter", float))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-counts-")))
        stores = {}
        for name in (f"n{number}" for number in range(1, nodes + 1)):
            store = open_store(folder / name, "fsync", "bench", name, engine="rocksdb")
            stores[name] = stack.enter_context(closing(store))
        yield FramedRing(stores)


def _prepare(nodes: FramedRing, workload: Workload, prefix: bytes) -> list[Frames]:
    """Store the keys that the workload needs, and return its frames for each millisecond."""
    request, per_frame, _ = workload
    numbers = range(SINGLE_REQUESTS if per_frame == 1 else REQUESTS)
    contexts = {ring.full_key(b"default", b"%s%08d" % (prefix, x)): b"" for x in numbers}
    if not request.startswith("put"):
        nodes.send(nodes.encode("put", contexts))
        contexts = {key: x.context for key, x in zip(contexts, nodes.responses(), strict=True)}
    items = [*contexts.items()]
    return [nodes.encode(request, dict(items[x : x + per_frame])) for x in numbers[::per_frame]]


def measure(name: str, meter: Meter) -> int:
    """Run a workload after a warm-up, and return the number of requests that `meter` counted."""
    workload = WORKLOADS[name]
    with framed_ring(workload.nodes) as nodes:
        warm_up, measured = (_prepare(nodes, workload, prefix) for prefix in (b"old", b"new"))
        for sent in warm_up:
            nodes.send(sent)
        nodes.responses()
        meter.start()
        try:
            for sent in measured:
                nodes.send(sent)
        finally:
            meter.stop()
        responses = nodes.responses()
    requests = len(measured) * workload.per_frame
    expected = m.GetOk if workload.request.endswith("get") else m.PutOk
    assert {type(x) for x in responses} == {expected}, "a request has failed"
    assert len({x.req for x in responses}) == requests, "a request has no response"
    return requests
