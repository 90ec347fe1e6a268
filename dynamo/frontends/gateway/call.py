"""One request, as its handler sees it."""

from __future__ import annotations

import asyncio
from typing import Any

from starlette.types import Receive

from dynamo.client.api.aio import AsyncBucket, AsyncClient
from dynamo.client.encoding import json_text
from dynamo.core.base import sort_keys
from dynamo.core.base.sort_keys import SortKey
from dynamo.frontends.asgi.responses import HttpError
from dynamo.frontends.gateway import fields, limits, parameters, values
from dynamo.frontends.gateway.conditions import Conditions
from dynamo.frontends.gateway.limits import Budget
from dynamo.frontends.gateway.metrics import WorkerMetrics
from dynamo.frontends.gateway.rights import RightsCache


class WorkerState:
    """The state that the requests of one process share."""

    def __init__(self, metrics: WorkerMetrics | None = None) -> None:
        self.metrics = metrics or WorkerMetrics()
        self.requests = Budget(limits.REQUESTS_MAX, "requests in flight")
        self.waits = Budget(limits.WAITS_MAX, "waiting requests")
        self.buffered = Budget(limits.BUFFERED_BYTES_MAX, "buffered bytes")
        self.rights = RightsCache()
        self.stopping = asyncio.Event()


class Call:
    """A request's parsed parts. `view` is its bucket or group, with its consistency levels.

    A handler sets `degraded` if its response depends on an operation that lacked a quorum. It sets
    `failed_status` if its response is a success that reports a failed operation.
    """

    __slots__ = (
        "buffered",
        "degraded",
        "failed_status",
        "headers",
        "query",
        "receive",
        "view",
        "worker",
    )

    def __init__(
        self,
        worker: WorkerState,
        client: AsyncClient,
        query: dict[str, Any],
        headers: dict[bytes, bytes],
        receive: Receive,
    ) -> None:
        """`query` has the parsed parameters, including the names from the path."""
        self.worker = worker
        self.query = query
        self.headers = headers
        self.receive = receive
        self.buffered = 0
        self.degraded = False
        self.failed_status = 0
        view: AsyncBucket[bytes] = client
        if "bucket" in query:  # the client rejects a name that is not UTF-8
            view = client._derived(name=query["bucket"].decode(errors="surrogateescape"))
        if options := {name: query[name] for name in parameters.OPTIONS if name in query}:
            view = view.with_options(**options)
        self.view = view.group(query["group"]) if "group" in query else view

    def key(self, name: str = "key") -> SortKey:
        """Return the request's key, or another parameter that is a key."""
        return parameters.typed_key(self.query[name], self.query.get("key_type", "text"))

    def text(self, name: str) -> str | bytes:
        return sort_keys.text(self.query.get(name, b""))

    def header(self, name: bytes) -> str | None:
        raw = self.headers.get(name)
        return None if raw is None else raw.decode("latin-1")

    def conditions(self) -> Conditions:
        return Conditions.parse(self.header(b"if-match"), self.header(b"if-none-match"))

    def media_type(self) -> str:
        if {*fields.members(self.header(b"content-encoding") or "")} - {"identity"}:
            message = "compressed bodies are not supported: remove Content-Encoding"
            raise HttpError(415, message, headers={"Accept-Encoding": "identity"})
        return values.media_type(self.header(b"content-type") or "")

    def hold(self, size: int) -> None:
        """Count bytes against the worker's memory budget until the request ends, or raise."""
        self.worker.buffered.take(size)
        self.buffered += size

    async def json[T](self, kind: type[T], items_max: int | None = None, outline: Any = None) -> T:
        """Read the JSON body of a POST. Headers that only PUT and DELETE obey are rejected.

        `items_max` applies before decoding, whereas a schema's `max_length` applies after it. A
        large body must first match the type `outline`, which takes less memory than `kind`.
        """
        if self.headers.keys() & {b"if-match", b"if-none-match", b"dynamo-context"}:
            raise fields.invalid(
                "If-Match, If-None-Match and Dynamo-Context cannot be used with POST"
            )
        if self.media_type() != values.JSON:
            raise HttpError(415, f"the body must be JSON: set Content-Type to {values.JSON}")
        body = await self.body()
        if items_max is not None and json_text.without_strings(body).count(b",") >= items_max:
            raise HttpError(400, f"the body has more than {items_max:,} items", error="InvalidBody")
        if outline is not None and len(body) > json_text.CHUNK_BYTES:
            values.parse_json(body, outline)
        return values.parse_json(body, kind)

    async def body(self) -> bytes:
        """Authorize the request, then read its body within the limits on size, time and memory."""
        _check_size(int(self.headers.get(b"content-length", 0)))
        await self._authorize()
        body, more = bytearray(), True
        try:
            async with asyncio.timeout(limits.BODY_S_MAX):
                while more:
                    message = await self.receive()
                    if message["type"] != "http.request":
                        raise HttpError(400, "the connection closed before the end of the body")
                    chunk, more = message.get("body", b""), message.get("more_body", False)
                    _check_size(self.buffered + len(chunk))
                    self.hold(len(chunk))
                    body += chunk
        except TimeoutError:
            text = f"the body did not arrive within {limits.BODY_S_MAX} seconds"
            raise HttpError(408, text, headers={"Connection": "close"}) from None
        return bytes(body)

    async def _authorize(self) -> None:
        """A request with a body either writes the key in its URL or is a batch."""
        if "key" in self.query:
            await self.worker.rights.check_write(self.view, self.key())
        else:
            await self.worker.rights.check_batch(self.view)


def _check_size(size: int) -> None:
    if size > limits.BODY_BYTES_MAX:
        message = f"the body exceeds the limit of {limits.BODY_BYTES_MAX:,} bytes"
        raise HttpError(413, message, error="BodyTooLarge")
