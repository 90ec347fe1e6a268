"""A link between nodes: a TCP proxy that delays, limits, counts, holds back or drops traffic.

It runs as a separate process, so that the load does not add to the delay. Its argument is the
one-way delay in seconds. It reads one command per line, and responds to each with the byte counts:

    open PORT D  forward HOST:PORT to that port of 127.0.0.1, as part of the direction D
    delay S      change the delay
    rate N       carry at most N bytes per second in each direction, or any number for 0
    loss SHARE   drop this share of the ZeroMQ messages
    drop D       drop all messages in the direction D, and none in the others
    cut          deliver nothing, including bytes that are in flight
    heal         deliver again, starting with the held bytes, as TCP does after an outage
    count        only respond
    quiet        stop counting by message type, which costs CPU time
"""

from __future__ import annotations

import asyncio
import json
import random
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from dynamo.core.base.messages import KINDS

HOST = "127.1.0.1"
TOTAL = "total"
CHUNK_BYTES = 1 << 18
CHUNK_S = 0.002  # on a limited link, a chunk takes at most this long
CHUNKS_MAX = 1_024  # in flight, per connection and direction
GREETING_BYTES, LONG, COMMAND = 64, 2, 4  # of ZMTP 3, the protocol of ZeroMQ
FRAME_HEAD_BYTES = 8
LOSSY = ("in", "out", "clients")  # the directions in which messages can be dropped
_decode_body = msgspec.msgpack.Decoder(tuple[bytes, str, int, int, list[msgspec.Raw]]).decode


class Splitter:
    """Splits one direction of a connection into ZeroMQ messages."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._greeting = GREETING_BYTES  # the bytes of it that are still to come

    def feed(self, data: bytes) -> Iterator[tuple[bytes, int]]:
        """Yield each complete part, and where its frame starts, or 0 for ZeroMQ's own parts."""
        if self._greeting:
            part, data = data[: self._greeting], data[self._greeting :]
            self._greeting -= len(part)
            yield part, 0
        buffer = self._buffer
        buffer += data
        while len(buffer) >= 2:
            flags = buffer[0]
            start = 9 if flags & LONG else 2
            end = start + int.from_bytes(buffer[1:start], "big")
            if len(buffer) < end:
                return
            yield bytes(buffer[:end]), 0 if flags & COMMAND else start
            del buffer[:end]


class MessageCounter:
    """Adds the bytes of the messages in one direction of a connection to `counts`, by type."""

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self._splitter = Splitter()

    def feed(self, data: bytes) -> None:
        for part, start in self._splitter.feed(data):
            for message in _decode_body(part[start + FRAME_HEAD_BYTES :])[-1] if start else ():
                self._counts[KINDS[msgspec.msgpack.decode(message)[0]].__name__] += len(message)


class Proxy:
    def __init__(self, delay_s: float) -> None:
        self._settings = {"delay": delay_s, "rate": 0.0, "loss": 0.0}
        self._dropped = ""
        self._free: dict[str, float] = {}  # direction -> when its queue is empty
        self._is_up = asyncio.Event()
        self._is_up.set()
        self._by_type = True
        self._counts: Counter[str] = Counter()
        self._rng = random.Random(1)

    async def serve(self) -> None:
        while line := await asyncio.to_thread(sys.stdin.readline):
            match line.split():
                case ["open", port, *direction]:
                    forward = partial(self._forward, int(port), "".join(direction))
                    await asyncio.start_server(forward, HOST, int(port), limit=CHUNK_BYTES)
                case ["cut"]:
                    self._is_up.clear()
                case ["heal"]:
                    self._is_up.set()
                case ["quiet"]:
                    self._by_type = False
                case ["drop", direction]:
                    self._dropped = direction
                case [name, value]:
                    self._settings[name] = float(value)
            print(json.dumps(self._counts), flush=True)

    async def _forward(
        self, port: int, direction: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with suppress(OSError, asyncio.CancelledError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(
                self._carry(reader, far_writer, direction),
                self._carry(far_reader, writer, f"{direction} back"),
            )
        writer.close()

    async def _carry(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: str
    ) -> None:
        """Carry one direction. A chunk's delay does not hold up the chunks behind it."""
        chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_MAX)
        delivery = asyncio.create_task(self._deliver(chunks, writer))
        now, settings = asyncio.get_running_loop().time, self._settings
        splitter = Splitter() if direction.partition(" ")[0] in LOSSY else None
        with suppress(OSError):
            while data := await reader.read(int(settings["rate"] * CHUNK_S) or CHUNK_BYTES):
                if splitter is not None:
                    loss = 1.0 if direction == self._dropped else settings["loss"]
                    parts = splitter.feed(data)
                    data = b"".join(x for x, at in parts if not at or self._rng.random() >= loss)
                sent = max(now(), self._free.get(direction, 0))
                if settings["rate"]:
                    sent = self._free[direction] = sent + len(data) / settings["rate"]
                if data:
                    await chunks.put((sent + settings["delay"], data))
        await chunks.put((now() + settings["delay"], b""))
        await delivery

    async def _deliver(
        self, chunks: asyncio.Queue[tuple[float, bytes]], writer: asyncio.StreamWriter
    ) -> None:
        messages, now = MessageCounter(self._counts), asyncio.get_running_loop().time
        while True:
            due, data = await chunks.get()
            if due > now():
                await asyncio.sleep(due - now())
            await self._is_up.wait()
            if not data:
                writer.close()
                return
            self._counts[TOTAL] += len(data)
            if self._by_type:
                messages.feed(data)
            if not writer.is_closing():
                with suppress(OSError):
                    writer.write(data)
                    await writer.drain()


class Link:
    """Starts and controls the proxy process."""

    def __init__(self, rtt_s: float) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", __name__, str(rtt_s / 2)],
            cwd=Path(__file__).resolve().parents[2],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            process_group=0,
        )
        self.pid = self._process.pid

    def send(self, command: str) -> Counter[str]:
        """Run a command, and return the bytes delivered so far: the TOTAL, and by message type."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(command, file=self._process.stdin, flush=True)
        return Counter(json.loads(self._process.stdout.readline()))

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


if __name__ == "__main__":
    asyncio.run(Proxy(float(sys.argv[1])).serve())
