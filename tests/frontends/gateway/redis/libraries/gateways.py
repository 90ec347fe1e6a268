"""A gateway process with a Redis listener, and a proxy that makes selected commands fail."""

import socket
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import BinaryIO, NamedTuple

from dynamo.frontends.asgi.serving import LOOPBACK
from tests.support.servers.serving import serving


class GatewayProcess(NamedTuple):
    process: subprocess.Popen
    port: int


@contextmanager
def gateway_process(url: str, *flags: str, port: int = 0) -> Iterator[GatewayProcess]:
    arguments = ["--url", url, "--port", "0", "--redis-port", str(port), *flags]
    with serving("gateway", *arguments) as (process, _):
        yield GatewayProcess(process, int(process.stdout.readline().rpartition(":")[2]))


def _read_message(file: BinaryIO) -> bytes:
    """Return one request or reply, without decoding it."""
    line = file.readline()
    if not line:
        raise EOFError
    if line[:1] not in b"$*%" or line[1:2] == b"-":
        return line
    count = int(line[1:])
    if line[:1] == b"$":
        return line + file.read(count + 2)
    return line + b"".join(_read_message(file) for _ in range(count * (1 + (line[:1] == b"%"))))


class FailingProxy(ThreadingTCPServer):
    """Replies with an error to the commands in `errors`, and counts them in `failures`.

    A command that gets MAYBEAPPLIED is applied first, so a client's retry would apply it twice.
    """

    daemon_threads = True

    def __init__(self, gateway_port: int) -> None:
        super().__init__((LOOPBACK, 0), _Forwarder)
        self.gateway_port = gateway_port
        self.port = self.server_address[1]
        self.errors: dict[str, str] = {}
        self.failures: Counter[str] = Counter()

    @contextmanager
    def running(self) -> Iterator[FailingProxy]:
        with self:
            threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()
            try:
                yield self
            finally:
                self.shutdown()


class _Forwarder(StreamRequestHandler):
    server: FailingProxy

    def handle(self) -> None:
        with (
            socket.create_connection((LOOPBACK, self.server.gateway_port)) as gateway,
            gateway.makefile("rb") as replies,
            suppress(EOFError, ConnectionError),
        ):
            while True:
                request = _read_message(self.rfile)
                name = request.split(b"\r\n")[2].decode().upper()
                code = self.server.errors.get(name)
                if code != "UNAVAILABLE":
                    gateway.sendall(request)
                    reply = _read_message(replies)
                if code is not None:
                    self.server.failures[name] += 1
                    reply = f"-{code} injected by the test\r\n".encode()
                self.wfile.write(reply)
