"""The gateway's ASGI application."""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass
from socket import socket
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Match
from starlette.types import Receive, Scope, Send

from dynamo.client.api.aio import connect_async
from dynamo.client.causality.scopes import request as request_scope
from dynamo.client.errors import DynamoError
from dynamo.frontends.asgi.application import application, bearer_token
from dynamo.frontends.asgi.responses import HttpError, json_response
from dynamo.frontends.asgi.serving import serve
from dynamo.frontends.gateway import fields, health, offload, openapi, routes
from dynamo.frontends.gateway.access import Clients, Connect, Tokens
from dynamo.frontends.gateway.call import Call, WorkerState
from dynamo.frontends.gateway.errors import http_error
from dynamo.frontends.gateway.metrics import FAILED_STATUS, HTTP, WorkerMetrics, counting
from dynamo.frontends.gateway.redis.listener import RedisSettings, serve_redis
from dynamo.net.descriptors import raise_descriptor_limit

HOST_HINT = (
    "Start the gateway with --allow-host NAME and --tokens FILE. Behind a proxy, forward the "
    "client's Host header, as in nginx's `proxy_set_header Host $http_host`"
)


class Gateway(BaseRoute):
    """A route that receives every request. `app` is the application to serve."""

    def __init__(
        self,
        connect: Connect,
        tokens: Tokens | None = None,
        hosts: Collection[str] = (),
        redis: RedisSettings | None = None,
        metrics: WorkerMetrics | None = None,
    ) -> None:
        self.worker = WorkerState(metrics)
        self.worker.metrics.count_start()
        self._redis = redis
        self._clients = Clients(connect, tokens)
        self._authenticated = tokens is not None
        self._document = openapi.document(self._authenticated)
        self._public: dict[str, Callable[[], Awaitable[Response]]] = {
            "/openapi.json": self._describe,
            health.LIVE: health.live,
            health.READY: health.Readiness(self._clients.all()).respond,
        }
        app = application(
            [self],
            hosts=hosts,
            lifespan=self._lifespan,
            host_hint=HOST_HINT,
            public_paths=(health.LIVE, health.READY),  # probes send an address as Host, or none
        )
        self.app = counting(app, self.worker.metrics, ignored_paths=self._public)

    async def _describe(self) -> Response:
        return json_response(self._document)

    @asynccontextmanager
    async def _lifespan(self, app: Starlette) -> AsyncIterator[None]:
        redis = self._redis
        async with serve_redis(redis, self.worker, self._clients) if redis else nullcontext():
            yield
        await self._clients.aclose()

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        return Match.FULL, {}

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        requests = self.worker.requests
        load = 0 if scope["path"] == health.LIVE else 1  # an overloaded gateway needs no restart
        requests.take(load)
        try:
            response = await self._respond(scope, receive)
        except DynamoError as error:
            response = http_error(error).response()
        finally:
            requests.release(load)
        await response(scope, receive, send)

    async def _respond(self, scope: Scope, receive: Receive) -> Response:
        method, path, headers = scope["method"], scope["path"], fields.combined(scope)
        if path in self._public:
            if method not in ("GET", "HEAD"):
                raise HttpError(405, f"{path} is read-only", headers={"Allow": "GET, HEAD"})
            return await self._public[path]()
        token = bearer_token(Request(scope)) if self._authenticated else b""
        client = self._clients.authenticate(token)
        operation, query = routes.match(method, scope["raw_path"], scope["query_string"])
        call = Call(self.worker, client, query, headers, receive)
        started_s = time.monotonic()
        try:
            with request_scope():  # one caller's reads must not affect another's writes
                response = await operation.handler(call)
            if operation.method == "GET" and "wait" not in operation.parameters:
                response = call.conditions().without_etag(response)
        except DynamoError as error:
            response = http_error(error).response()
        finally:
            self.worker.buffered.release(call.buffered)
            if not query.get("wait"):
                self.worker.metrics.record_duration(HTTP, time.monotonic() - started_s)
        scope[FAILED_STATUS] = call.failed_status
        if call.degraded:
            response.raw_headers.append((b"dynamo-degraded", b"true"))
        return response


@dataclass(frozen=True)
class GatewaySettings:
    """What a worker process needs. `tls` has uvicorn's `ssl_*` options."""

    url: str | None
    timeout: float | None
    tokens: Tokens | None
    hosts: Collection[str]
    tls: dict[str, Any]
    always_available: bool | None = None
    keep_alive: float = 5
    redis: RedisSettings | None = None
    metrics: WorkerMetrics | None = None

    def run(self, listener: socket) -> None:
        """Serve until SIGINT or SIGTERM."""
        options = {"timeout": self.timeout, "always_available": self.always_available}
        gateway = Gateway(
            lambda key: connect_async(self.url, key=key, **options),
            self.tokens,
            self.hosts,
            self.redis,
            self.metrics,
        )
        raise_descriptor_limit(1 << 20)  # each waiting request holds one
        # Requests free what they allocate, so frequent collections would find almost nothing.
        gc.freeze()
        gc.set_threshold(20_000)
        sys.setswitchinterval(offload.SWITCH_INTERVAL_S)
        server = {"timeout_keep_alive": self.keep_alive, **self.tls}
        serve(gateway.app, listener, on_shutdown=gateway.worker.stopping.set, **server)
