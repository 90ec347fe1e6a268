"""One worker's Redis port."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from socket import socket
from typing import Any

from dynamo.frontends.asgi.serving import BACKLOG, SHUTDOWN_S
from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.access import Clients
from dynamo.frontends.gateway.call import WorkerState
from dynamo.frontends.gateway.redis.connection import Connection
from dynamo.frontends.gateway.redis.session import Shared

POLL_S = 0.02


@dataclass(frozen=True)
class RedisSettings:
    """`buckets` has the databases whose bucket is not `redisN`. `tls` has uvicorn's options."""

    listener: socket
    buckets: Mapping[int, str] = field(default_factory=dict)
    allows_nx: bool | None = None  # see `Database` for the default
    tls: Mapping[str, Any] = field(default_factory=dict)


@asynccontextmanager
async def serve_redis(
    settings: RedisSettings, worker: WorkerState, clients: Clients
) -> AsyncIterator[None]:
    """Serve until the worker is stopping. The block ends when all connections are closed."""
    shared = Shared(clients, settings.buckets, settings.allows_nx)
    connections: set[Connection] = set()
    tls = None
    if settings.tls:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(settings.tls["ssl_certfile"], settings.tls["ssl_keyfile"])
    server = await asyncio.get_running_loop().create_server(
        lambda: Connection(worker, shared, connections),
        sock=settings.listener,
        backlog=BACKLOG,
        ssl=tls,
        ssl_handshake_timeout=limits.BODY_S_MAX if tls else None,
    )
    supervisor = asyncio.create_task(_supervise(server, worker, connections))
    try:
        yield
    finally:
        worker.stopping.set()
        await supervisor


async def _supervise(
    server: asyncio.Server, worker: WorkerState, connections: set[Connection]
) -> None:
    while not worker.stopping.is_set():
        with suppress(TimeoutError):
            await asyncio.wait_for(worker.stopping.wait(), 1)
        for connection in [*connections]:
            connection.check_progress()
        worker.metrics.set_redis_connections(len(connections))
    server.close()
    for connection in [*connections]:
        connection.finish()
    with suppress(TimeoutError):
        async with asyncio.timeout(SHUTDOWN_S):
            while connections:
                await asyncio.sleep(POLL_S)
    for connection in [*connections]:
        connection.abort()
