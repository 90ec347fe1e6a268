"""Manages the process that serves a node's HTTP port, and supplies it with metrics.

    Prometheus ──▶ web (a process) ── "?" ──▶ the node's loop, between two steps
                                   ◀─ JSON ──

A report is one line. The loop never waits for the socket: if only part of a report fits, the
process asks for the rest with "+".

A thread could not report a hung node: a stalled commit can hold the GIL (measured: 3 s of 10), and
SIGSTOP pauses all threads. A thread would also let HTTP clients take CPU time from the loop.

The port is bound here, so that a conflict is detected at startup, and passed to the process. That
process has none of the node's secrets. It exits when its socket to the node closes, and is
restarted if it exits earlier.
"""

from __future__ import annotations

import logging
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress

import msgspec

from dynamo.core.base import reports
from dynamo.net.addresses import Address
from dynamo.server.monitoring.exposition import missing_dependency
from dynamo.server.network.sockets import StartError
from dynamo.server.security.initial_keys import is_loopback

log = logging.getLogger("dynamo.server")

BACKLOG = 64
# After a kill -9, the previous node's HTTP process needs a moment to notice and release the port.
BIND_S = 3.0
RESTART_S = 2.0
SEND_BUFFER_BYTES = 256 << 10


class HttpProcess:
    """Runs the HTTP process. `descriptor` becomes readable when it requests metrics."""

    def __init__(self, name: str, address: Address) -> None:
        """Raises StartError if prometheus-client is not installed."""
        if why := missing_dependency():
            raise StartError(f"node.metrics is set, but {why}. Alternatively, remove that setting")
        self._name = name
        self._address = address
        self._node_socket, self._child_socket = socket.socketpair()
        self._node_socket.setblocking(False)
        with suppress(OSError):  # the default on macOS is a fraction of a report
            self._node_socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
        self._unsent = b""
        self._listener: socket.socket | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._closed = threading.Event()
        self._start_lock = threading.Lock()  # keeps a start from racing with `close`
        self._supervisor = threading.Thread(target=self._supervise, name="scrapes", daemon=True)

    @property
    def descriptor(self) -> int:
        return self._node_socket.fileno()

    def open(self) -> None:
        """Bind the port and start the process. Raises StartError."""
        self._listener = self._bind()
        if not is_loopback(self._address.host):
            log.warning(f"metrics at {self._address} can be read without authentication")
        self._supervisor.start()

    def _bind(self) -> socket.socket:
        deadline = time.monotonic() + BIND_S
        while True:
            try:
                return socket.create_server(tuple(self._address), backlog=BACKLOG)
            except OSError as error:
                if time.monotonic() > deadline:
                    raise StartError(
                        f"cannot listen on the metrics port {self._address}: "
                        f"{error.strerror or error}. Choose another one for node.metrics"
                    ) from None
                time.sleep(0.05)

    def send_report(self, report: reports.Metrics) -> None:
        """Send a report, or the rest of the previous one. Call this between two steps."""
        with suppress(OSError):  # the process is not reading, and will ask again
            if b"?" in self._node_socket.recv(1024) and not self._unsent:
                self._unsent = msgspec.json.encode(report) + b"\n"
            self._unsent = self._unsent[self._node_socket.send(self._unsent) :]

    # --- the process ------------------------------------------------------------------------------

    def _supervise(self) -> None:
        """Keep the process running until the node stops. This runs in its own thread."""
        while not self._closed.is_set():
            try:
                process = self._start()
            except OSError as error:  # for example, at a container's process limit
                log.error(f"cannot start the metrics HTTP process: {error}")
            else:
                code = process.wait() if process else 0
                if not self._closed.is_set():
                    log.error("the metrics HTTP process exited", extra={"data": {"code": code}})
            self._closed.wait(RESTART_S)

    def _start(self) -> subprocess.Popen[bytes] | None:
        with self._start_lock:
            if self._closed.is_set() or self._listener is None:
                return None
            shared = (self._listener.fileno(), self._child_socket.fileno())
            command = [
                sys.executable,
                "-m",
                "dynamo.server.monitoring.web",
                self._name,
                *map(str, shared),
            ]
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, pass_fds=shared
            )
            return self._process

    def close(self) -> None:
        """Stop the process and release the port."""
        with self._start_lock:
            self._closed.set()
            if self._process is not None:
                self._process.kill()
        if self._supervisor.is_alive():
            self._supervisor.join()
        for opened in (self._listener, self._node_socket, self._child_socket):
            if opened is not None:
                opened.close()
