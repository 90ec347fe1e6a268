"""The soak's reference: Redis with a primary, two replicas and append-only files.

A replica is killed, so there is no failover. The small bucket is a database of its own, which
FLUSHDB clears, as Django's Redis backend does.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from itertools import batched
from typing import Any

from bench.peers import redis
from bench.peers.servers import HOST, PeerFailed, Servers, servers
from bench.soak.dataset import SESSIONS, SMALL, Sessions, key_of, value_of
from bench.soak.target import NODES, Comparison, NodeState
from dynamo.bench.engine.loops import run_interruptible
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.summary import Json

BATCH_KEYS, BATCH_BYTES = 10_000, 8 << 20
LOAD_S = 600.0  # time allowed for a server to load, copy or rewrite all data
CONVERGE_S = 60.0


@contextmanager
def start(sessions: Sessions, durability: str, progress: Progress) -> Iterator[RedisTarget]:
    """Run servers that hold the web sessions, and are in sync."""
    if problem := redis.Redis().missing():
        raise ValueError(f"Redis is {problem}")
    with servers("redis") as group:
        target = RedisTarget(group, durability)
        run_interruptible(_fill(target.ports[0], sessions, progress))
        progress("Waiting for the replicas and append-only files", 1.0)
        group.await_true("redis", target.is_idle, LOAD_S)
        yield target


async def _fill(port: int, sessions: Sessions, progress: Progress) -> None:
    pipe = redis.Pipeline(False, LOAD_S)
    await pipe.connection.connect(HOST, port)
    batch = min(BATCH_KEYS, BATCH_BYTES // sessions.size)
    try:
        for numbers in batched(range(sessions.keys), batch, strict=False):
            progress(f"Writing {sessions.keys:,} keys", numbers[0] / sessions.keys)
            replies = []
            for number in numbers:
                key, value = f"{SESSIONS}:{key_of(number)}", value_of(number, 0, sessions.size)
                replies.append(pipe.request("SET", key, value, "PXAT", sessions.expires_ms(number)))
            await pipe.request("WAIT", redis.REPLICAS, int(LOAD_S * 1000))
            for reply in replies:
                reply.result()
    finally:
        pipe.connection.close()


class RedisClient:
    """Sends writes on connections that wait for one replica, and reads on others."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self.pipes = {
            (database, writes): redis.Pipeline(writes, timeout_s)
            for database in (0, 1)
            for writes in (False, True)
        }

    async def _request(self, bucket: str, writes: bool, *command: str | bytes | int) -> Any:
        async with asyncio.timeout(self._timeout_s):
            return await self.pipes[int(bucket == SMALL), writes].request(*command)

    async def get(self, bucket: str, key: str) -> bytes | None:
        value: bytes | None = await self._request(bucket, False, "GET", f"{bucket}:{key}")
        return value

    async def put(self, bucket: str, key: str, value: bytes, ttl_s: float) -> None:
        await self._request(bucket, True, "SET", f"{bucket}:{key}", value, "PX", int(ttl_s * 1000))

    async def touch(self, bucket: str, key: str, ttl_s: float) -> bool:
        """Renew a key. The reply is that of WAIT, so a missing key goes unnoticed."""
        await self._request(bucket, True, "PEXPIRE", f"{bucket}:{key}", int(ttl_s * 1000))
        return True

    async def clear(self, bucket: str) -> int:
        count: int = await self._request(bucket, False, "DBSIZE")
        await self._request(bucket, True, "FLUSHDB")
        return count


class RedisTarget:
    def __init__(self, group: Servers, durability: str) -> None:
        self._group, self._durability = group, durability
        self.ports = redis.launch_all(group, durability)
        self.about = f"Redis {redis.info(self.ports[0])['redis_version']} with two replicas"
        self.folders = [group.folder / f"r{number}" for number in range(NODES)]
        self.pids = group.pids

    @asynccontextmanager
    async def connect(self, timeout_s: float) -> AsyncIterator[RedisClient]:
        client = RedisClient(timeout_s)
        try:
            for (database, _), pipe in client.pipes.items():
                await pipe.connection.connect(HOST, self.ports[0])
                await pipe.request("SELECT", database)
            yield client
        finally:
            for pipe in client.pipes.values():
                pipe.connection.close()

    def kill(self) -> None:
        self._group.kill_last()

    def restart(self) -> None:
        redis.launch(self._group, self.ports, NODES - 1, self._durability)
        self.pids.append(self._group.pids[-1])
        self._group.await_true(
            "redis", lambda: redis.info(self.ports[-1]).get("loading") == "0", LOAD_S
        )

    def _infos(self) -> list[dict[str, str]]:
        return [fields for fields in map(redis.info, self.ports) if fields]

    def states(self) -> list[NodeState]:
        return [
            NodeState(
                rows=sum(map(int, re.findall(r"^keys=(\d+)", fields.get("db0", "")))),
                is_current=fields.get("master_link_status", "up") == "up",
            )
            for fields in self._infos()
        ]

    def _is_replicated(self) -> bool:
        offsets = [fields["master_repl_offset"] for fields in self._infos()]
        return offsets == offsets[:1] * NODES != []

    def is_idle(self) -> bool:
        """Return whether the replicas are in sync, and no append-only file is being rewritten."""
        is_rewriting = any(fields["aof_rewrite_in_progress"] == "1" for fields in self._infos())
        return self._is_replicated() and not is_rewriting

    def compare(self, progress: Progress) -> Comparison:
        try:
            self._group.await_true("redis", self._is_replicated, CONVERGE_S)
        except PeerFailed as error:
            return Comparison(False, str(error))
        return Comparison(True)

    def diagnostics(self) -> Json:
        return {f"r{number}": redis.info(port) for number, port in enumerate(self.ports)}
