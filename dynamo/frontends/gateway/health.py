"""The liveness and readiness routes. They need no token, so they reveal nothing about the ring."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable

from starlette.responses import Response

from dynamo.client.api.aio import AsyncClient
from dynamo.client.calls.node_requests import ring_request
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import RingParams
from dynamo.core.base import messages as m
from dynamo.core.quorum.levels import resolve_level
from dynamo.frontends.asgi.responses import HttpError, json_response
from dynamo.frontends.gateway.schemas import Health

LIVE, READY = "/livez", "/readyz"
CHECK_S = 2.0
CACHE_S = 0.5

Request = tuple[AsyncClient, Op]


async def live() -> Response:
    return json_response(Health("ok"))


class Readiness:
    """Checks whether the ring can serve requests. Concurrent and recent probes share a check."""

    def __init__(self, clients: Collection[AsyncClient]) -> None:
        self._clients = clients
        self._lock = asyncio.Lock()
        self._problem = ""
        self._expires_s = 0.0

    async def respond(self) -> Response:
        async with self._lock:
            if time.monotonic() >= self._expires_s:
                self._problem = await self._check()
                self._expires_s = time.monotonic() + CACHE_S
        if self._problem:
            raise HttpError(503, self._problem, error="NotReady", headers={"Retry-After": "1"})
        return await live()

    async def _check(self) -> str:
        """Return why the gateway is not ready, or "". One valid access key is enough."""
        until = min(client._calls.deadline_ms(CHECK_S) for client in self._clients)
        pings = ((client, Op(m.Ring, b"", until, RingParams())) for client in self._clients)
        if not (answered := await _first_answered(pings, 1)):
            return "no node of the ring responds, or none accepts the gateway's access keys"
        ((client, ping),) = answered
        ring, options = ping.response, client._calls.options
        # A read of one key would depend on its replicas, so this counts the synced nodes.
        needed = min(
            resolve_level(options.r, ring.r, ring.n), resolve_level(options.w, ring.w, ring.n)
        )
        if (needed > 1 or ring.unsynced) and not options.always_available:
            pings = ((client, ring_request(name, until)) for name, *_ in ring.members)
            if len(await _first_answered(pings, needed, synced=True)) < needed:
                return "too few nodes respond for a quorum, or they are still syncing"
        return ""


async def _first_answered(
    requests: Iterable[Request], count: int, synced: bool = False
) -> list[Request]:
    """Send requests concurrently until `count` of them have succeeded or all have ended.

    With `synced`, the response of an unsynced node does not count.
    """

    async def send(client: AsyncClient, op: Op) -> Request:
        return client, await client._driver.run_op(op)

    tasks, answered = [asyncio.create_task(send(*request)) for request in requests], []
    try:
        for task in asyncio.as_completed(tasks):
            client, op = await task
            if op.response is not None and not (synced and op.response.unsynced):
                answered.append((client, op))
            if len(answered) == count:
                break
    finally:
        for pending in tasks:
            pending.cancel()
    return answered
