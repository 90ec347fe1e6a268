"""`toll`: the overhead of the clients, compared with reads over raw sockets.

The raw side only encodes and decodes frames, with no deadlines, retries or routing. The blocking
client is compared with one read at a time, and the asyncio client with 64 in flight. The loops here
bypass the engine, because its logging would count as client overhead.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import count
from statistics import median
from typing import Any

import zmq

import dynamo
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table, compose
from dynamo.bench.results.summary import Json
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.cluster import ring

KEYS = 1_000
SIZE = 100
IN_FLIGHT = 64
REPLY_TIMEOUT_MS = 5_000

ONE_GOAL = 1.3  # relative to the raw latency
MANY_GOAL = 0.8  # relative to the raw throughput

Sides = dict[str, Callable[[float], float]]  # each measures for the given number of seconds


@dataclass(frozen=True)
class Config:
    nodes: int = 1
    seconds: float = 1.0
    rounds: int = 5


class BareSockets:
    """A minimal client: one socket per node."""

    def __init__(self, addresses: list[str]) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._sockets = [self._connect(address) for address in addresses]
        self._tag, self._version = bytes(8), 0
        self._numbers = count(1)
        self._send(self._sockets[0], [m.Ring(0, REPLY_TIMEOUT_MS, 0)])
        frame = self._sockets[0].recv()
        self._tag = frames.frame_tag(frame)
        self._version = frames.decode_frame(frame, b"", m.TO_CLIENT)[3][0].version

    def read(self) -> None:
        """Read one key from the first node."""
        self._request(self._sockets[0], 1)
        self._receive(self._sockets[0])

    def many_per_s(self, seconds: float) -> float:
        """Return reads per second with `IN_FLIGHT` in flight."""
        poller = zmq.Poller()
        began = time.perf_counter()
        waiting = done = 0
        for number, socket in enumerate(self._sockets):
            poller.register(socket, zmq.POLLIN)
            share = len(range(number, IN_FLIGHT, len(self._sockets)))
            waiting += self._request(socket, share)
        while waiting:
            ready = poller.poll(REPLY_TIMEOUT_MS)
            if not ready:
                raise RuntimeError("no answer to a bare read")
            for socket, _ in ready:
                replies = self._receive(socket)
                done += replies
                waiting -= replies
                if time.perf_counter() - began < seconds:
                    waiting += self._request(socket, replies)
        return done / (time.perf_counter() - began)

    def close(self) -> None:
        self._context.destroy(linger=0)

    def _connect(self, address: str) -> zmq.Socket[bytes]:
        socket: zmq.Socket[bytes] = self._context.socket(zmq.DEALER)
        socket.setsockopt(zmq.RCVTIMEO, REPLY_TIMEOUT_MS)
        socket.connect(f"tcp://{address}")
        return socket

    def _send(self, socket: zmq.Socket[bytes], messages: list[m.Message]) -> None:
        socket.send(frames.encode_frame(self._tag, "bare", 0, int(time.time() * 1000), messages))

    def _request(self, socket: zmq.Socket[bytes], reads: int) -> int:
        asked = [
            m.Get(number, REPLY_TIMEOUT_MS, _full(number), self._version, 0, 0, 0, m.SLOPPY)
            for number in (next(self._numbers) for _ in range(reads))
        ]
        self._send(socket, asked)
        return reads

    def _receive(self, socket: zmq.Socket[bytes]) -> int:
        replies = frames.decode_frame(socket.recv(), self._tag, m.TO_CLIENT)[3]
        if any(not isinstance(reply, m.GetOk) or not reply.values for reply in replies):
            raise RuntimeError(f"a bare read was answered with {replies!r}")
        return len(replies)


def _key(number: int) -> str:
    return f"k{number % KEYS}"


def _full(number: int) -> bytes:
    return ring.full_key(b"default", _key(number).encode())


def one_us(read: Callable[[], Any], seconds: float) -> float:
    """Return the median latency of sequential reads."""
    taken = []
    until = time.perf_counter() + seconds
    while (began := time.perf_counter()) < until:
        read()
        taken.append(time.perf_counter() - began)
    return median(taken) * 1e6


async def asyncio_per_s(local: Any, seconds: float) -> float:
    """Reads per second by `IN_FLIGHT` tasks of one asyncio client."""
    async with local.async_client() as kv:
        await kv.get(_key(0))
        began = time.perf_counter()
        numbers = count()
        done = 0

        async def reader() -> None:
            nonlocal done
            while time.perf_counter() - began < seconds:
                await kv.get(_key(next(numbers)))
                done += 1

        await asyncio.gather(*(reader() for _ in range(IN_FLIGHT)))
        return done / (time.perf_counter() - began)


@contextmanager
def sides(nodes: int) -> Iterator[Sides]:
    """Start a loaded in-memory ring, and yield the four measurements."""
    with dynamo.local(nodes=nodes, durability="memory", auth=False) as local, local.client() as kv:
        kv.put_many({_key(number): b"v" * SIZE for number in range(KEYS)})
        keys = map(_key, count())
        addresses = local.url.removeprefix("dynamo://").split(",")
        with closing(BareSockets(addresses)) as bare:
            yield {
                "one_bare_us": lambda seconds: one_us(bare.read, seconds),
                "one_client_us": lambda seconds: one_us(lambda: kv.get(next(keys)), seconds),
                "many_bare_s": bare.many_per_s,
                "many_client_s": lambda seconds: asyncio.run(asyncio_per_s(local, seconds)),
            }


def run(config: Config, progress: Progress) -> Json:
    """Medians over the rounds, and the medians of the ratios within each round."""
    seen = []
    with sides(config.nodes) as measurements:
        for number in range(config.rounds):
            progress("Measuring", number / config.rounds)
            seen.append({name: side(config.seconds) for name, side in measurements.items()})
    middle = {name: round(median(each[name] for each in seen), 1) for name in measurements}
    one = median(each["one_client_us"] / each["one_bare_us"] for each in seen)
    many = median(each["many_client_s"] / each["many_bare_s"] for each in seen)
    middle |= {"one_ratio": round(one, 2), "many_ratio": round(many, 2), **vars(config)}
    about = f"{config.nodes}-node ring in memory, {SIZE} B; {config.rounds} x {config.seconds:g} s"
    return document("toll", config, about=about, **middle)


def report(result: Json) -> Report:
    rows = []
    for name, kind, unit, goal in (
        ("µs per sequential read", "one", "us", f"at most {ONE_GOAL}"),
        (f"reads/s, {IN_FLIGHT} in flight", "many", "s", f"at least {MANY_GOAL}"),
    ):
        values = [f"{result[f'{kind}_{side}_{unit}']:,.0f}" for side in ("bare", "client")]
        rows.append([name, *values, f"{result[f'{kind}_ratio']:.2f}", goal])
    return compose(result, [], [Table(["", "raw sockets", "client", "ratio", "goal"], rows)])
