"""Redis: one primary, two replicas, writes followed by WAIT 1 in the same round trip."""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from bench.common.stores import DURABILITY, RunningStore
from bench.peers.connection import Connection, resolve
from bench.peers.servers import HOST, Servers, absent, binary, ports, servers
from dynamo.bench.engine.drivers import StoreDriver

REPLICAS = 2
INFO_S = 2.0
SYNCS = {"fsync": "always", "interval": "everysec", "memory": "no"}


GUARANTEE = "{} on the primary, and received by 1 of 2 replicas; a failover may lose writes"


class Redis:
    """A primary and two replicas on loopback."""

    def missing(self) -> str:
        return absent([("redis-server", "apt-get install redis-server")], [("hiredis", "hiredis")])

    @contextmanager
    def start(self, nodes: int, durability: str, options: dict[str, Any]) -> Iterator[RunningStore]:
        with servers("redis") as group:
            all_ports = launch_all(group, durability)
            spec = RedisDriver.spec(
                port=all_ports[0], read_port=all_ports[0], timeout_s=options["timeout_s"]
            )
            guarantee = GUARANTEE.format(DURABILITY[durability])
            yield RunningStore(spec, guarantee, {"read_port": all_ports[1]}, group.pids)


def launch_all(group: Servers, durability: str) -> list[int]:
    """Start a primary and its replicas, and return their ports when the replicas are online."""
    all_ports = ports(1 + REPLICAS)
    for number in range(len(all_ports)):
        launch(group, all_ports, number, durability)
    group.await_true("redis with two replicas", lambda: _replicated(all_ports[0]))
    return all_ports


def launch(group: Servers, all_ports: list[int], number: int, durability: str) -> None:
    """Start one server, in the folder that has its name. Server 0 is the primary."""
    folder = group.folder / f"r{number}"
    folder.mkdir(exist_ok=True)
    command = [binary("redis-server"), "--port", str(all_ports[number]), "--bind", HOST]
    command += ["--dir", str(folder), "--save", "", "--daemonize", "no"]
    command += ["--appendonly", "yes" if durability != "memory" else "no"]
    command += ["--appendfsync", SYNCS[durability]]
    command += ["--repl-diskless-sync-delay", "0"]
    if number:
        command += ["--replicaof", HOST, str(all_ports[0])]
    group.launch(folder.name, command)


def info(port: int) -> dict[str, str]:
    """Return the fields of a server's INFO, or none if it does not respond."""
    try:
        with socket.create_connection((HOST, port), INFO_S) as wire, wire.makefile("rb") as reply:
            wire.sendall(b"INFO\r\n")
            text = reply.read(int(reply.readline()[1:])).decode()
    except OSError, ValueError:
        return {}
    return dict(line.split(":", 1) for line in text.splitlines() if ":" in line)


def _replicated(port: int) -> bool:
    """Return whether all of the primary's replicas are online."""
    return sum("state=online" in value for value in info(port).values()) == REPLICAS


class NotReplicated(Exception):
    """WAIT ended before a replica had confirmed."""


class Pipeline:
    """A pipelined connection. With `replicated`, each batch of commands shares one WAIT.

    WAIT blocks the connection, so a batch stays open until the previous WAIT has returned.
    """

    def __init__(self, replicated: bool, timeout_s: float) -> None:
        import hiredis

        self._pack: Any = hiredis.pack_command
        self._reader = hiredis.Reader()
        self._loop = asyncio.get_running_loop()
        self._wait = self._pack(("WAIT", 1, int(timeout_s * 1_000))) if replicated else b""
        self._turn: list[asyncio.Future[Any]] = []
        self._blocked = False
        # For each expected response: its callers, and whether they also await a WAIT.
        self._waiting: deque[tuple[list[asyncio.Future[Any]], bool]] = deque()
        self.connection = Connection(self._on_data, self._on_lost)

    def request(self, *command: str | bytes | int) -> asyncio.Future[Any]:
        caller: asyncio.Future[Any] = self._loop.create_future()
        self._waiting.append(([caller], bool(self._wait)))
        if self._wait:
            if not self._turn and not self._blocked:
                self._loop.call_soon(self._end_turn)
            self._turn.append(caller)
        self.connection.send(self._pack(command))
        return caller

    def _end_turn(self) -> None:
        self._waiting.append((self._turn, False))
        self._turn, self._blocked = [], True
        self.connection.send(self._wait)
        self.connection.flush()

    def _on_data(self, data: bytes) -> None:
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            callers, more = self._waiting.popleft()
            if more and not isinstance(reply, Exception):
                continue
            if self._wait and not more:
                self._blocked = False
                if self._turn:
                    self._loop.call_soon(self._end_turn)
            if self._wait and reply == 0:
                reply = NotReplicated("no replica confirmed the write in time")
            for caller in callers:
                resolve(caller, reply)

    def _on_lost(self, error: Exception) -> None:
        while self._waiting:
            for caller in self._waiting.popleft()[0]:
                resolve(caller, error)


class RedisDriver(StoreDriver):
    """Uses two connections, so that reads do not queue behind WAIT."""

    def __init__(self, port: int, read_port: int, timeout_s: float) -> None:
        self._ports = port, read_port
        self._timeout_s = timeout_s

    async def connect(self) -> None:
        self._writes, self._reads = (Pipeline(kind, self._timeout_s) for kind in (True, False))
        for pipe, port in zip((self._writes, self._reads), self._ports, strict=True):
            await pipe.connection.connect(HOST, port)

    async def read(self, key: str) -> list[bytes]:
        async with asyncio.timeout(self._timeout_s):
            value = await self._reads.request("GET", key)
        return [] if value is None else [value]

    async def update(self, key: str, value: bytes) -> None:
        async with asyncio.timeout(self._timeout_s):
            await self._writes.request("SET", key, value)

    async def delete(self, key: str) -> None:
        async with asyncio.timeout(self._timeout_s):
            await self._writes.request("DEL", key)

    async def close(self) -> None:
        for pipe in (self._writes, self._reads):
            pipe.connection.close()
