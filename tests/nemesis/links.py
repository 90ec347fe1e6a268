"""A faulty TCP proxy for every pair: 127.1.S.1:P connects source S to port P.

It runs as a separate process, so that other work does not delay frames. It reads one JSON command
per line from standard input, prints a line when each is done, and exits when its input ends:

    {"verb": "open", "ports": [7001]}              proxy all sources to these ports
    {"verb": "set", "links": [[3, 7001]], "how": {"there": false}}
    {"verb": "break", "links": [[3, 7001]]}        reset all connections
    {"verb": "half_close", "links": [[3, 7001]]}   close only the far end of each connection
    {"verb": "replay", "links": [[3, 7001]]}       resend earlier traffic

Bytes held back by a network partition arrive when it heals, as with TCP.
"""

from __future__ import annotations

import asyncio
import random
import resource
import socket
import struct
import sys
from contextlib import suppress
from typing import Any

import msgspec

SOURCES_MAX = 60  # each node is a source
SOURCES = (*range(1, SOURCES_MAX + 1), 201, 202)  # nodes, then client processes
CHUNK_BYTES = 1 << 16
TAPE_BYTES = 1 << 18  # recorded per link, for `replay`
REPLAY_S = 1.0
RESET = struct.pack("ii", 1, 0)  # SO_LINGER: close with a reset


class LinkCondition(msgspec.Struct):
    """The condition of a link."""

    there: bool = True  # whether bytes reach the port; `back` is the other direction
    back: bool = True
    delay_ms: int = 0  # on average; at most twice this
    bytes_per_s: int = 0  # 0: no limit
    flips: float = 0.0  # probability of a flipped bit in a chunk


class Command(msgspec.Struct):
    verb: str
    ports: list[int] = []
    links: list[tuple[int, int]] = []
    how: LinkCondition = msgspec.field(default_factory=LinkCondition)


class Link:
    """The link from one source to one port."""

    def __init__(self, source: int, port: int) -> None:
        self._port = port
        self._rng = random.Random(f"{source}/{port}")
        self._how = LinkCondition()
        self._changed = asyncio.Event()
        self._ends: dict[asyncio.StreamWriter, asyncio.StreamWriter] = {}  # near end -> far end
        self._half_closed: list[asyncio.StreamWriter] = []
        self._tape = b""  # the start of an earlier connection

    def set(self, how: LinkCondition) -> None:
        self._how = how
        self._changed.set()
        self._changed = asyncio.Event()

    async def proxy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Proxy one connection until either side closes it."""
        try:
            far, to_port = await asyncio.open_connection("127.0.0.1", self._port)
        except OSError:
            _reset(writer)
            return
        self._ends[writer] = to_port
        there = asyncio.ensure_future(self._pump(reader, to_port, "there"))
        back = asyncio.ensure_future(self._pump(far, writer, "back"))
        await asyncio.wait((there, back), return_when=asyncio.FIRST_COMPLETED)
        if writer in self._ends:
            for end in (writer, to_port):
                end.close()
            for task in (there, back):
                task.cancel()
            del self._ends[writer]

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, way: str
    ) -> None:
        tape = b""
        with suppress(OSError):
            while data := await reader.read(CHUNK_BYTES):
                if way == "there" and len(tape) < TAPE_BYTES:
                    tape += data
                    if len(tape) > len(self._tape):
                        self._tape = tape
                data = await self._suffer(data, way)
                writer.write(data)
                await writer.drain()

    async def _suffer(self, data: bytes, way: str) -> bytes:
        """Apply the link's delay, rate limit, corruption and partition to a chunk."""
        if self._how.delay_ms:
            await asyncio.sleep(self._rng.random() * 2 * self._how.delay_ms / 1000)
        if self._how.bytes_per_s:
            await asyncio.sleep(len(data) / self._how.bytes_per_s)
        if self._how.flips and self._rng.random() < self._how.flips:
            at = self._rng.randrange(len(data))
            data = data[:at] + bytes([data[at] ^ 1 << self._rng.randrange(8)]) + data[at + 1 :]
        while not getattr(self._how, way):
            await self._changed.wait()
        return data

    def break_(self) -> None:
        for ends in list(self._ends.items()):
            for end in ends:
                _reset(end)

    def half_close(self) -> None:
        """Close only the far ends, leaving the source with half-open connections."""
        for near in list(self._ends):
            _reset(self._ends.pop(near))
            self._half_closed.append(near)

    async def replay(self) -> None:
        """Resend the start of an earlier connection, with its handshake and frames."""
        with suppress(OSError):
            _, writer = await asyncio.open_connection("127.0.0.1", self._port)
            writer.write(self._tape)
            await asyncio.sleep(REPLAY_S)
            writer.close()


def _reset(writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        connection = writer.get_extra_info("socket")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
    writer.transport.abort()


class Links:
    """All links, and the commands that control them."""

    def __init__(self) -> None:
        self._links: dict[tuple[int, int], Link] = {}
        self._replays: set[asyncio.Future[None]] = set()

    async def obey(self, command: Command) -> None:
        for port in command.ports:
            for source in SOURCES:
                if (source, port) not in self._links:
                    link = self._links[source, port] = Link(source, port)
                    await asyncio.start_server(link.proxy, f"127.1.{source}.1", port)
        for link in [self._links[source, port] for source, port in command.links]:
            if command.verb == "set":
                link.set(command.how)
            elif command.verb == "break":
                link.break_()
            elif command.verb == "half_close":
                link.half_close()
            elif command.verb == "replay":
                replay = asyncio.ensure_future(link.replay())
                self._replays.add(replay)
                replay.add_done_callback(self._replays.discard)


async def serve() -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # each link has a listening socket
    links = Links()
    reader = asyncio.StreamReader()
    loop: Any = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    while line := await reader.readline():
        await links.obey(msgspec.json.decode(line, type=Command))
        print("done", flush=True)


if __name__ == "__main__":
    asyncio.run(serve())
