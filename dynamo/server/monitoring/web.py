"""Serves a node's /healthz and /metrics from a separate process (see `http_process`).

    GET /healthz    200 {"ready": true, ...} if the node is ready, otherwise 503 with the reason
    GET /livez      200 while the node's event loop responds, even if it is not ready
    GET /metrics    Prometheus text; 503 while the node's event loop is unresponsive
    anything else   404 or 405; 400 for invalid HTTP

Each connection carries one request of at most `REQUEST_BYTES`, and must complete within
`REQUEST_TIMEOUT_S`. At `CONNECTIONS_MAX` the oldest connection is closed, so idle connections
cannot lock out new ones.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import sys
import time
from contextlib import suppress
from typing import Any, NamedTuple

from dynamo.osutil import log_queue
from dynamo.server.monitoring.exposition import CONTENT_TYPE, aged, format_metrics

CONNECTIONS_MAX = 32
REQUEST_BYTES = 8 << 10
REQUEST_TIMEOUT_S = 5.0
# How long a report is cached, and how long the node has to supply a new one.
CACHE_S = 1.0
REPORT_TIMEOUT_S = 1.0
REPORT_BYTES_MAX = 1 << 20

_REASONS = {
    200: "OK",
    400: "Bad Request",
    404: "Not Found",
    405: "Method Not Allowed",
    503: "Service Unavailable",
}


class NodeStalled(Exception):
    """The node's event loop is not responding."""


class HttpResponse(NamedTuple):
    status: int
    body: str
    kind: str = "text/plain; charset=utf-8"

    def head(self, size: int) -> str:
        allow = "Allow: GET, HEAD\r\n" if self.status == 405 else ""
        return (
            f"HTTP/1.1 {self.status} {_REASONS[self.status]}\r\nContent-Type: {self.kind}\r\n"
            f"Content-Length: {size}\r\nCache-Control: no-store\r\n{allow}Connection: close\r\n\r\n"
        )


class ReportCache:
    """Caches the node's latest report and refreshes it on demand."""

    def __init__(self, name: str, node: socket.socket) -> None:
        self._name = name
        self._node = node
        self._report: dict[str, Any] = {}
        self._partial = b""  # the start of the next report
        self._received_s = 0.0
        self._requested_s = 0.0  # 0 if no request is pending
        self._received = asyncio.Event()

    def receive(self) -> None:
        """Read a report from the node. If the node has exited, this process exits too."""
        try:
            data = self._node.recv(REPORT_BYTES_MAX)
        except ConnectionResetError:  # it exited with a request unread
            data = b""
        if not data:
            os._exit(0)
        *lines, self._partial = (self._partial + data).split(b"\n")
        if self._partial:
            self._request(b"+")
        for line in lines:
            try:
                self._report = json.loads(line)
            except ValueError:  # the previous HTTP process read the start of this report
                self._request(b"?")
            else:
                self._received_s, self._requested_s = time.monotonic(), 0.0
                self._received.set()

    def _request(self, kind: bytes) -> None:
        with suppress(OSError):  # the node is stalled or has exited
            self._node.send(kind)

    @property
    def age_s(self) -> float:
        """The time since the latest report arrived."""
        return time.monotonic() - self._received_s

    async def latest(self) -> dict[str, Any]:
        """Return a report that is at most a second old. Raises NodeStalled."""
        if self._report and self.age_s < CACHE_S:
            return self._report
        if not self._requested_s:
            self._received.clear()
            self._request(b"?")
            self._requested_s = time.monotonic()
        requested_s = self._requested_s
        try:
            async with asyncio.timeout(REPORT_TIMEOUT_S):
                await self._received.wait()
        except TimeoutError:
            silent_s = time.monotonic() - requested_s
            raise NodeStalled(
                f"{self._name} is stalled: its event loop has not responded for {silent_s:.1f} s"
            ) from None
        return self._report


class HttpListener:
    """Accepts connections and serves one request on each."""

    def __init__(self, reports: ReportCache, name: str) -> None:
        self._reports = reports
        self._name = name
        self._connections: dict[asyncio.WriteTransport, None] = {}  # oldest first

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= CONNECTIONS_MAX:
            oldest = next(iter(self._connections))
            del self._connections[oldest]
            oldest.abort()
        transport = writer.transport
        self._connections[transport] = None
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                response, with_body = await self._respond(reader)
                body = response.body.encode()
                writer.write(response.head(len(body)).encode() + (body if with_body else b""))
                writer.close()
                await writer.wait_closed()
        except OSError, TimeoutError, EOFError:
            transport.abort()  # disconnected or too slow
        finally:
            self._connections.pop(transport, None)

    async def _respond(self, reader: asyncio.StreamReader) -> tuple[HttpResponse, bool]:
        """Return the response, and whether to send its body."""
        try:
            head = await reader.readuntil(b"\r\n\r\n")
            method, target, protocol = head.partition(b"\r\n")[0].decode("ascii").split(" ")
        except asyncio.LimitOverrunError, ValueError:
            return HttpResponse(
                400, f"expected an HTTP request of at most {REQUEST_BYTES} bytes\n"
            ), True
        if not protocol.startswith("HTTP/1."):
            return HttpResponse(400, "expected an HTTP/1.1 request\n"), True
        path = target.partition("?")[0]
        if path not in ("/healthz", "/livez", "/metrics"):
            return HttpResponse(
                404, "not found: use /livez, /healthz or /metrics\n"
            ), method != "HEAD"
        if method not in ("GET", "HEAD"):
            return HttpResponse(405, "only GET and HEAD\n"), True
        pages = {"/healthz": self._health, "/livez": self._liveness, "/metrics": self._metrics}
        return await pages[path](), method == "GET"

    async def _liveness(self) -> HttpResponse:
        try:
            await self._reports.latest()
        except NodeStalled as error:
            return HttpResponse(503, f"{error}\n")
        return HttpResponse(200, "ok\n")

    async def _health(self) -> HttpResponse:
        try:
            report = await self._reports.latest()
            health = {key: report[key] for key in ("node", "ready", "why")}
        except NodeStalled as error:
            health = {"node": self._name, "ready": False, "why": str(error)}
        body = json.dumps(health, ensure_ascii=False) + "\n"
        return HttpResponse(200 if health["ready"] else 503, body, "application/json")

    async def _metrics(self) -> HttpResponse:
        try:
            report = await self._reports.latest()
        except NodeStalled as error:
            return HttpResponse(503, f"{error}\n")
        families = aged(report["metrics"], self._reports.age_s)
        return HttpResponse(200, format_metrics(families), CONTENT_TYPE)


async def run(name: str, listener: socket.socket, node: socket.socket) -> None:
    """Serve requests until the node exits."""
    node.setblocking(False)
    reports = ReportCache(name, node)
    asyncio.get_running_loop().add_reader(node, reports.receive)
    http = HttpListener(reports, name)
    server = await asyncio.start_server(http.serve, sock=listener, limit=REQUEST_BYTES)
    await server.serve_forever()


def main(name: str, listener: str, node: str) -> None:
    # A stop signal may go to the node's whole process group. This process keeps reporting the
    # node's state, and exits after the node does.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    with suppress(OSError):  # a service manager may forbid it
        os.nice(5)
    log_queue.install()
    asyncio.run(run(name, socket.socket(fileno=int(listener)), socket.socket(fileno=int(node))))


if __name__ == "__main__":
    main(*sys.argv[1:])
