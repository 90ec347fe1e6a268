"""Lets tests that run under Wine control real nodes, which run on Linux.

`serving` runs in a Linux process. As a pytest plugin under Wine, this module replaces
`dynamo.local` with a proxy that forwards the ring's methods to that process. The clients are local.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Self
from urllib.parse import urlsplit
from xmlrpc.client import ServerProxy
from xmlrpc.server import SimpleXMLRPCServer

import pytest

import dynamo

VARIABLE = "RING_SERVER_URL"
METHODS = ("url_of", "kill", "start", "stop", "pause", "resume", "partition", "heal")
METHODS += ("wait_converged", "close")


class Rings:
    """The rings of the Linux process, by number."""

    def __init__(self, cleanup: ExitStack) -> None:
        self._cleanup = cleanup
        self._rings: list[dynamo.LocalRing] = []

    def open(self, args: list[Any], options: dict[str, Any]) -> tuple[int, str, list[str]]:
        ring = self._cleanup.enter_context(dynamo.local(*args, **options))
        self._rings.append(ring)
        return len(self._rings) - 1, ring.url, ring.nodes

    def call(self, number: int, method: str, args: list[Any], options: dict[str, Any]) -> Any:
        assert method in METHODS
        return getattr(self._rings[number], method)(*args, **options)


@contextmanager
def serving() -> Iterator[dict[str, str]]:
    """Serve one test process, and yield the variables that it needs."""
    server = SimpleXMLRPCServer(("127.0.0.1", 0), logRequests=False, allow_none=True)
    with server, ExitStack() as cleanup:
        server.register_instance(Rings(cleanup))
        threading.Thread(target=server.serve_forever).start()
        cleanup.callback(server.shutdown)
        yield {VARIABLE: f"http://127.0.0.1:{server.server_address[1]}"}


def _request(name: str, *arguments: Any) -> Any:
    with ServerProxy(os.environ[VARIABLE], allow_none=True) as server:
        return getattr(server, name)(*arguments)


class RemoteProcessRing:
    """The part of `LocalRing` that the client's tests use."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self._number, self.url, self.nodes = _request("open", args, options)

    def __getattr__(self, name: str) -> Any:
        if name not in METHODS:
            raise AttributeError(name)
        return partial(self._call, name)

    def _call(self, method: str, *args: Any, **options: Any) -> Any:
        plain = [sorted(x) if isinstance(x, set) else x for x in args]  # XML-RPC has no sets
        return _request("call", self._number, method, plain, options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def client(self, via: str | None = None, **options: Any) -> dynamo.Client:
        return self._connect(dynamo.connect, via, options)

    def async_client(self, via: str | None = None, **options: Any) -> dynamo.AsyncClient:
        return self._connect(dynamo.connect_async, via, options)

    def _connect(self, connect: Any, via: str | None, options: dict[str, Any]) -> Any:
        if via is None:
            return connect(self.url, **options)
        url = self.url_of(via)
        return connect(url, via=urlsplit(url).netloc, **options)


def pytest_configure(config: pytest.Config) -> None:
    patch = pytest.MonkeyPatch()
    patch.setattr(dynamo, "local", lambda *args, **options: RemoteProcessRing(*args, **options))
    config.add_cleanup(patch.undo)
