"""The load source of `overload`, which offers several times a ring's capacity from one core.

It drives the client's protocol engine directly, with its retries, hedging and limits but without
asyncio or value decoding. That takes a fifth of the CPU of a normal call. The process takes a JSON
plan as its argument, and prints one row per `BIN_S` as JSON.
"""

from __future__ import annotations

import json
import os
import random
import select
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from bench.common.machine import ROOT
from dynamo.client import errors
from dynamo.client.deadlines import now_ms
from dynamo.client.drivers.sockets import Sockets
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from dynamo.core.cluster.ring import full_key

BIN_S = 0.5
BATCH = 64  # operations to send before processing responses
IN_FLIGHT_MAX = 10_000  # the client's default
BEHIND_MAX_S = 0.1
DRAIN_S = 1.0  # extra wait after the last operation's timeout
# Real clients run on other machines, and do not take CPU from the nodes.
NICE = 10


@dataclass
class FloodPlan:
    """The load of one process. Each step is (seconds, operations per second)."""

    seeds: list[str]
    began: float  # by time.monotonic()
    steps: list[tuple[float, float]]
    keys: int = 10_000
    size: int = 100
    reads: float = 0.5
    timeout_ms: int = 1_000
    seed: int = 1


@dataclass
class Row:
    """The outcomes in one time bin, with latencies in milliseconds."""

    due: int = 0
    ok: int = 0  # counted at completion, as goodput is
    refused: int = 0
    late: int = 0  # timed out, may have been applied, or was never answered
    unsent: int = 0  # the client was at its limit
    ok_ms: Counter[int] = field(default_factory=Counter)  # since the operation was due
    refused_ms: Counter[int] = field(default_factory=Counter)  # per rejection by a node


class TimedEngine(Engine):
    """A client engine that records how quickly nodes reject requests."""

    refusals: list[int]

    def handle(
        self, now_ms: int, address: str, messages: Iterable[Message], tag: bytes = b""
    ) -> None:
        waiting = self._nodes[address].waiting
        messages = list(messages)
        for message in messages:
            if (
                isinstance(message, m.Failed)
                and message.code == m.OVERLOADED
                and message.req in waiting
            ):
                self.refusals.append(now_ms - waiting[message.req].sent_ms)
        super().handle(now_ms, address, messages, tag)


class Flood:
    """The load of one process."""

    def __init__(self, plan: FloodPlan) -> None:
        self.plan = plan
        self.rng = random.Random(plan.seed)
        self.rows: dict[int, Row] = {}
        self.engine = TimedEngine(plan.seeds, self.rng, max_in_flight=IN_FLIGHT_MAX)
        self.engine.refusals = []
        self._fds: dict[int, str] = {}
        self._poll = select.epoll()
        self.wires = Sockets(self.engine, self._opened, self._closing)
        self._value = b"\x01" + b"v" * plan.size
        # The latest context of each key, so that writes do not accumulate as siblings.
        self._contexts: dict[bytes, bytes] = {}

    def _opened(self, address: str, descriptor: int) -> None:
        self._fds[descriptor] = address
        self._poll.register(descriptor, select.EPOLLIN | select.EPOLLET)

    def _closing(self, descriptor: int) -> None:
        self._poll.unregister(descriptor)
        del self._fds[descriptor]

    def _row(self) -> Row:
        return self.rows.setdefault(int((time.monotonic() - self.plan.began) / BIN_S), Row())

    def _submit(self, late_s: float) -> None:
        plan, rng = self.plan, self.rng
        key = full_key(b"default", b"%d:%d" % (plan.seed, rng.randrange(plan.keys)))
        until_ms = now_ms() + plan.timeout_ms
        if rng.random() < plan.reads:
            op = Op(m.Get, key, until_ms, GetParams(flags=m.SLOPPY))
        else:
            context = self._contexts.get(key, b"")
            params = PutParams(flags=m.SLOPPY, payload=self._value)
            op = Op(m.Put, key, until_ms, params, context=context)
        op.waiter = int(late_s * 1_000)
        self._row().due += 1
        self.engine.submit(now_ms(), op)

    def _turn(self, wait_s: float) -> None:
        """Flush requests, and wait up to `wait_s` for responses."""
        due_ms = self.wires.tick()
        self.wires.flush()
        if due_ms is not None:
            wait_s = min(wait_s, due_ms / 1_000)
        for descriptor, _ in self._poll.poll(max(0.0, wait_s)):
            address = self._fds.get(descriptor)
            while address is not None and self.wires.arrived(address):
                pass
        self._record()

    def _record(self) -> None:
        row = self._row()
        row.refused_ms.update(self.engine.refusals)
        self.engine.refusals.clear()
        for op in self.engine.take_completed():
            if op.error is None:
                row.ok += 1
                row.ok_ms[op.ended_ms - op.started_ms + op.waiter] += 1
                if op.response is not None:
                    self._contexts[op.key] = op.response.context
            elif not isinstance(op.error, errors.Overloaded):
                row.late += 1
            elif op.sent:
                row.refused += 1
            else:
                row.unsent += 1

    def run(self) -> None:
        plan = self.plan
        while self.engine.ring is None:  # connect before measuring
            self.engine.discovery.start(now_ms())
            self._turn(0.01)
        due = plan.began
        end = plan.began
        for seconds, rate in plan.steps:
            end += seconds
            due = max(due, end - seconds)
            while True:
                now = time.monotonic()
                sent = 0
                if now - due > BEHIND_MAX_S:  # this process cannot keep up
                    missed = int((now - due) * rate)
                    self._row().unsent += missed
                    due = now
                while due <= now and due < end and sent < BATCH:
                    self._submit(time.monotonic() - due)
                    sent += 1
                    due += self.rng.expovariate(rate)
                if due >= end:
                    break
                self._turn(due - now if sent < BATCH else 0.0)
        until = time.monotonic() + plan.timeout_ms / 1_000 + DRAIN_S
        while self.engine.in_flight and time.monotonic() < until:
            self._turn(0.01)
        self._row().late += self.engine.in_flight


@contextmanager
def spawn(plan: FloodPlan) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", __name__, json.dumps(vars(plan))]
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=ROOT, process_group=0) as process:
        try:
            yield process
        finally:
            process.kill()


def main() -> None:
    os.nice(NICE)
    flood = Flood(FloodPlan(**json.loads(sys.argv[1])))
    flood.run()
    rows = {at: vars(row) for at, row in flood.rows.items()}
    print(json.dumps({"rows": rows, "stats": dict(flood.engine.stats)}), flush=True)
    os._exit(0)


if __name__ == "__main__":
    main()
