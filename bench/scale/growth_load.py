"""The closed loop of `scale --cap`, and what it records about the nodes.

It drives the client's protocol engine as the asyncio client does, with the same routing, retries
and hedging, but without tasks or value decoding. The full client would need more than a core to
saturate twelve limited nodes with gets.
"""

from __future__ import annotations

import math
import os
import random
import select
import time
from collections import Counter
from collections.abc import Iterator
from itertools import count, islice

from bench.common.machine import Usage, cpu_seconds
from bench.common.monitor import addresses_of, pids_of
from dynamo.admin.transport import AdminTransport
from dynamo.bench.results.summary import Json
from dynamo.client.deadlines import now_ms
from dynamo.client.drivers.sockets import Sockets
from dynamo.client.encoding.codec import RAW
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import full_key
from dynamo.embedded.ring import LocalRing

TIMEOUT_MS = 10_000
WARM_UP_S = 2.0  # nodes and clients take this long to learn which nodes are busy
LOADING_IN_FLIGHT = 128
CHECKED_MAX = 2_000  # acknowledged puts that are read back
GET = GetParams(flags=m.SLOPPY)


class ClosedLoop:
    """One client that keeps operations in flight on numbered keys, and checks the values read."""

    def __init__(self, seeds: list[str], in_flight: int, size: int) -> None:
        self._in_flight, self._size = in_flight, size
        self._engine = Engine(seeds, random.Random(), max_queued_bytes=1 << 40)
        self._addresses: dict[int, str] = {}
        self._poll = select.epoll()
        self._sockets = Sockets(self._engine, self._opened, self._closing)
        self.counts: Counter[str] = Counter()  # ok, failed and wrong
        self.written: list[int] = []
        self.last_error = ""

    def _opened(self, address: str, descriptor: int) -> None:
        self._addresses[descriptor] = address
        self._poll.register(descriptor, select.EPOLLIN)

    def _closing(self, descriptor: int) -> None:
        self._poll.unregister(descriptor)
        del self._addresses[descriptor]

    def _payload(self, number: int) -> bytes:
        return bytes([RAW]) + (b"%d" % number).rjust(self._size, b"v")

    @property
    def requests(self) -> int:
        """The number of requests sent, including retries and hedged reads."""
        return self._engine._outbox.sent

    def run(self, kind: str, numbers: Iterator[int], seconds: float = math.inf) -> None:
        """Run until the time is over, or else until all keys are done."""
        engine, until = self._engine, time.monotonic() + seconds
        while time.monotonic() < until:
            now = now_ms()
            for number in islice(numbers, self._in_flight - engine.in_flight):
                engine.submit(now, self._op(kind, number, now + TIMEOUT_MS))
            if not engine.in_flight and not engine.operations.completed:
                return
            self._sockets.flush()
            due_ms = self._sockets.tick() or 100
            wait_s = 0 if engine.operations.completed else min(due_ms, 100) / 1_000
            for descriptor, _ in self._poll.poll(wait_s):
                address = self._addresses.get(descriptor, "")
                while self._sockets.arrived(address):
                    pass
            for op in engine.take_completed():
                self._record(op)

    def _op(self, kind: str, number: int, deadline_ms: int) -> Op:
        key = full_key(b"default", b"key%d" % number)
        if kind == "get":
            op = Op(m.Get, key, deadline_ms, GET)
        else:
            params = PutParams(flags=m.SLOPPY, payload=self._payload(number))
            op = Op(m.Put, key, deadline_ms, params, m.AUTO)
        op.waiter = number
        return op

    def _record(self, op: Op) -> None:
        if type(op.response) is m.PutOk:
            self.counts["ok"] += 1
            self.written.append(op.waiter)
        elif type(op.response) is m.GetOk:
            payloads = [value[1] for value in op.response.values]
            self.counts["ok" if payloads == [self._payload(op.waiter)] else "wrong"] += 1
        else:
            self.counts["failed"] += 1
            self.last_error = repr(op.error or op.response)[:300]


class RingLoad:
    """Loads `keys` into a ring. Gets are uniform over those, and puts add new keys."""

    def __init__(self, ring: LocalRing, in_flight: int, keys: int, size: int) -> None:
        self._nodes, self._pids = addresses_of(ring), pids_of(ring)
        seeds = [str(address) for address in self._nodes.values()]
        loader = ClosedLoop(seeds, LOADING_IN_FLIGHT, size)
        loader.run("put", iter(range(keys)))
        if not (loaded := loader.written):
            raise SystemExit("every put failed while loading the keys")
        self._loop = ClosedLoop(seeds, in_flight, size)
        self._rng = rng = random.Random(1)
        self._numbers = {"put": count(keys), "get": (rng.choice(loaded) for _ in count())}

    def measure(self, kind: str, seconds: float) -> Json:
        """Measure a window within a continuous load. Counts cover the whole load."""
        loop, numbers = self._loop, self._numbers[kind]
        counters = self._counters()
        loop.run(kind, numbers, WARM_UP_S)
        ops, usage, cpu = loop.counts["ok"], Usage.now((), self._pids), self._cpu()
        loop.run(kind, numbers, seconds)
        ops, used = max(1, loop.counts["ok"] - ops), Usage.now((), self._pids).since(usage)
        cores = [(now - then) / used.wall for now, then in zip(self._cpu(), cpu, strict=True)]
        loop.run(kind, iter(()))
        counters = self._counters() - counters
        done = max(1, counters["ok"])
        return {
            "ops_s": round(ops / used.wall, 1),
            "cpu_us": round(used.servers / ops * 1e6, 1),
            "node_cores": [round(each, 4) for each in cores],
            "generator_cores": round(used.client / used.wall, 3),
            "idle_share": round(1 - used.machine / used.wall / (os.cpu_count() or 1), 3),
            "others_busy": used.others_busy,
            **{name: round(counters[name] / done, 3) for name in ("turns", "requests", "hints")},
            **{name: counters[name] for name in ("failed", "wrong")},
        }

    def check(self) -> Json:
        """Read a sample of the acknowledged puts."""
        loop, before = self._loop, self._loop.counts.copy()
        loop.run("get", iter(self._rng.sample(loop.written, min(len(loop.written), CHECKED_MAX))))
        counts = {name: loop.counts[name] - before[name] for name in ("ok", "failed", "wrong")}
        return counts | {"last_error": loop.last_error}

    def _cpu(self) -> list[float]:
        return [cpu_seconds(pid) for pid in self._pids]

    def _counters(self) -> Counter[str]:
        counters = self._loop.counts + Counter(requests=self._loop.requests)
        for report in AdminTransport().status(self._nodes, "metrics", TIMEOUT_MS / 1_000).values():
            for name, _, _, samples in report["metrics"]:
                if name == "dynamo_turn_duration_seconds":
                    counters["turns"] += samples[0][1][-1][1]
                elif name == "dynamo_hints_created":
                    counters["hints"] += samples[0][1]
        return counters
