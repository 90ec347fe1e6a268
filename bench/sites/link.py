"""The link between two sites: a TCP proxy that delays, counts and can hold back all bytes.

It runs as a separate process, so that the load does not add to the delay. Its argument is the
one-way delay in seconds. It reads one command per line, and responds to each with the byte counts:

    open PORT    forward HOST:PORT to that port of 127.0.0.1
    cut          deliver nothing, including bytes that are in flight
    heal         deliver again, starting with the held bytes, as TCP does after an outage
    count        only respond
    quiet        stop counting by message type, which costs CPU time
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from dynamo.core.base.messages import KINDS

HOST = "127.1.0.1"
TOTAL = "total"
CHUNK_BYTES = 1 << 16
CHUNKS_MAX = 1_024  # in flight, per connection and direction
GREETING_BYTES, LONG, COMMAND = 64, 2, 4  # of ZMTP 3, the protocol of ZeroMQ
FRAME_HEAD_BYTES = 8
_decode_body = msgspec.msgpack.Decoder(tuple[bytes, str, int, int, list[msgspec.Raw]]).decode


class MessageCounter:
    """Adds the bytes of the messages in one direction of a connection to `counts`, by type."""

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self._buffer = bytearray()
        self._at = GREETING_BYTES

    def feed(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        while len(buffer) >= self._at + 2:
            flags = buffer[self._at]
            start = self._at + (9 if flags & LONG else 2)
            end = start + int.from_bytes(buffer[self._at + 1 : start], "big")
            if len(buffer) < end:
                return
            if not flags & COMMAND:
                for message in _decode_body(buffer[start + FRAME_HEAD_BYTES : end])[-1]:
                    self._counts[KINDS[msgspec.msgpack.decode(message)[0]].__name__] += len(message)
            del buffer[:end]
            self._at = 0


class Proxy:
    def __init__(self, delay_s: float) -> None:
        self._delay_s = delay_s
        self._is_up = asyncio.Event()
        self._is_up.set()
        self._by_type = True
        self._counts: Counter[str] = Counter()

    async def serve(self) -> None:
        while line := await asyncio.to_thread(sys.stdin.readline):
            match line.split():
                case ["open", port]:
                    await asyncio.start_server(partial(self._forward, int(port)), HOST, int(port))
                case ["cut"]:
                    self._is_up.clear()
                case ["heal"]:
                    self._is_up.set()
                case ["quiet"]:
                    self._by_type = False
            print(json.dumps(self._counts), flush=True)

    async def _forward(
        self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with suppress(OSError, asyncio.CancelledError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(self._carry(reader, far_writer), self._carry(far_reader, writer))
        writer.close()

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Carry one direction. A chunk's delay does not hold up the chunks behind it."""
        chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_MAX)
        delivery = asyncio.create_task(self._deliver(chunks, writer))
        now = asyncio.get_running_loop().time
        with suppress(OSError):
            while data := await reader.read(CHUNK_BYTES):
                await chunks.put((now() + self._delay_s, data))
        await chunks.put((now() + self._delay_s, b""))
        await delivery

    async def _deliver(
        self, chunks: asyncio.Queue[tuple[float, bytes]], writer: asyncio.StreamWriter
    ) -> None:
        messages, now = MessageCounter(self._counts), asyncio.get_running_loop().time
        while True:
            due, data = await chunks.get()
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
