"""An asyncio connection that sends all requests of one event loop turn in a single write.

It is several times cheaper than a general client library, whose cost would count against the store.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast


class Connection(asyncio.Protocol):
    """Calls `on_data` with received data, and `on_lost` when the connection is lost."""

    def __init__(
        self, on_data: Callable[[bytes], None], on_lost: Callable[[Exception], None]
    ) -> None:
        self._on_data = on_data
        self._on_lost = on_lost
        self._out: list[bytes] = []
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None

    async def connect(self, host: str, port: int) -> None:
        await self._loop.create_connection(lambda: self, host, port)

    def send(self, data: bytes) -> None:
        """Queue data until the end of this turn."""
        if not self._out:
            self._loop.call_soon(self.flush)
        self._out.append(data)

    def flush(self) -> None:
        if self._out and self._transport is not None:
            self._transport.write(b"".join(self._out))
            self._out.clear()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._on_data(data)

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._on_lost(error or ConnectionResetError("the server has closed the connection"))


def resolve(waiting: asyncio.Future[Any], reply: Any) -> None:
    """Resolve a future, unless it was cancelled."""
    if waiting.done():
        return
    if isinstance(reply, Exception):
        waiting.set_exception(reply)
    else:
        waiting.set_result(reply)
