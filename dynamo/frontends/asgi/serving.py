"""Open a port and serve an ASGI application on it with uvicorn.

The port is opened separately, so that a command can report a port in use before doing anything
else, and can print an address that already accepts connections.
"""

from __future__ import annotations

import errno
import logging
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import uvicorn
from starlette.types import ASGIApp

from dynamo.client.errors import DynamoError

LOOPBACK = "127.0.0.1"
SHUTDOWN_S = 5  # how long requests in flight may take to finish
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
BACKLOG = 2048


class ServerError(DynamoError):
    """The HTTP server could not start."""


def listen(host: str, port: int, option: str = "--port") -> socket.socket:
    """Return a listening socket. Port 0 selects a free port. An error suggests `option`."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    # asyncio disables Nagle's algorithm only on sockets that name their protocol.
    listener = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((host.strip("[]"), port))
        listener.listen(BACKLOG)
    except OSError as error:
        listener.close()
        taken = error.errno in (errno.EADDRINUSE, errno.EACCES)
        any_port = 0 if option.endswith("port") else f"{host}:0"
        raise ServerError(
            f"cannot listen on {host}:{port}: {(error.strerror or str(error)).lower()}",
            hint=f"Choose another port with {option}, or any free one with {option} {any_port}"
            if taken
            else None,
        ) from error
    return listener


def url_of(listener: socket.socket, scheme: str = "http") -> str:
    """Return the base URL of a listening socket, without a trailing slash."""
    host, port = listener.getsockname()[:2]
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


def configure(app: ASGIApp | str, **options: Any) -> uvicorn.Config:
    """Return our uvicorn settings. `options` override them, for example to enable TLS."""
    defaults: dict[str, Any] = {
        "log_config": None,
        "log_level": "warning",
        "access_log": False,
        "server_header": False,
        "proxy_headers": False,
        # httptools, which uvicorn prefers if it is installed, drops the body of an upgrade request.
        "http": "h11",
        "ws": "none",
        "timeout_graceful_shutdown": SHUTDOWN_S,
    }
    logging.getLogger("uvicorn.error").addFilter(_is_not_about_upgrades)
    return uvicorn.Config(app, **defaults | options)


def _is_not_about_upgrades(record: logging.LogRecord) -> bool:
    """Some clients offer HTTP/2 with every request, and uvicorn warns each time it declines."""
    return not str(record.msg).startswith(("Unsupported upgrade", "No supported WebSocket"))


class _Server(uvicorn.Server):
    """Calls `on_shutdown` before it waits for requests in flight, so that long polls can end."""

    def __init__(
        self, app: ASGIApp, on_shutdown: Callable[[], None] = lambda: None, **options: Any
    ) -> None:
        super().__init__(configure(app, **options))
        self._on_shutdown = on_shutdown

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        self._on_shutdown()
        await super().shutdown(sockets)


def serve(app: ASGIApp, listener: socket.socket, **options: Any) -> None:
    """Serve on the main thread, and return after SIGINT or SIGTERM."""
    server = _Server(app, **options)
    # uvicorn re-raises the signal after shutdown, which would skip the caller's cleanup.
    previous = {n: signal.signal(n, server.handle_exit) for n in STOP_SIGNALS}
    try:
        server.run([listener])
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
    if not server.started:
        raise ServerError("the HTTP server failed to start")


@contextmanager
def serve_in_thread(app: ASGIApp, listener: socket.socket, **options: Any) -> Iterator[str]:
    """Serve in the background until the block ends, and yield the base URL."""
    server = _Server(app, **options)
    url = url_of(listener, "https" if server.config.is_ssl else "http")
    thread = threading.Thread(target=server.run, args=([listener],), name="http", daemon=True)
    thread.start()
    try:
        while not server.started:
            if not thread.is_alive():
                raise ServerError("the HTTP server failed to start")
            time.sleep(0.01)
        yield url
    finally:
        server.should_exit = True
        thread.join(2 * SHUTDOWN_S)
        listener.close()
