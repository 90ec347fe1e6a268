"""A gateway with a Redis listener in a thread, and a client that shows every reply unchanged."""

import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

import dynamo
from dynamo.frontends.asgi.serving import LOOPBACK, listen
from dynamo.frontends.gateway.app import Gateway
from dynamo.frontends.gateway.redis.listener import RedisSettings
from tests.support.servers.gateway import running


class Listening(NamedTuple):
    port: int
    gateway: Gateway


@contextmanager
def redis_listener(
    ring: Any,
    buckets: dict[int, str] | None = None,
    allows_nx: bool | None = False,
    tokens: Any = None,
    **options: Any,
) -> Iterator[Listening]:
    """`ring` is a URL or a fake client. `options` are those of the ring's clients."""
    options = {"timeout": 10} | options

    def connect(key: str) -> Any:
        if not isinstance(ring, str):
            return ring
        return dynamo.connect_async(ring, key=key or None, **options)  # None is the URL's key

    with listen(LOOPBACK, 0) as listener:
        settings = RedisSettings(listener, buckets or {}, allows_nx)
        gateway = Gateway(connect, tokens, redis=settings)
        with running(gateway):
            yield Listening(listener.getsockname()[1], gateway)


@dataclass(frozen=True)
class Error:
    """An error reply. The first word of its text is its code."""

    text: str

    @property
    def code(self) -> str:
        return self.text.partition(" ")[0]


def request(*arguments: bytes | str | int) -> bytes:
    encoded = [x if isinstance(x, bytes) else str(x).encode() for x in arguments]
    return b"*%d\r\n" % len(encoded) + b"".join(b"$%d\r\n%b\r\n" % (len(x), x) for x in encoded)


class RedisClient:
    """Call it with a command. A status is returned as str, a string as bytes, and an Error."""

    def __init__(self, port: int, tls: ssl.SSLContext | None = None) -> None:
        self.socket = socket.create_connection((LOOPBACK, port), timeout=60)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname=LOOPBACK)
        self.file = self.socket.makefile("rb")

    def __enter__(self) -> RedisClient:
        return self

    def __exit__(self, *error: object) -> None:
        self.file.close()
        self.socket.close()

    def __call__(self, *arguments: bytes | str | int) -> Any:
        return self.pipeline(arguments)[0]

    def pipeline(self, *commands: Any) -> list[Any]:
        """Send all commands, and only then read their replies."""
        self.send(b"".join(request(*command) for command in commands))
        return [self.read() for _ in commands]

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def read(self) -> Any:
        """Return the next reply. Raises EOFError if the connection has been closed."""
        line = self.file.readline()
        if not line:
            raise EOFError
        kind, rest = line[:1], line[1:-2]
        assert line.endswith(b"\r\n"), line
        if kind in b"+-":
            text = rest.decode(errors="replace")
            return text if kind == b"+" else Error(text)
        if kind == b"_" or (kind in b"$*" and rest == b"-1"):
            return None
        if kind in b"$=":
            return self.file.read(int(rest) + 2)[:-2]
        if kind in b"*~":
            return [self.read() for _ in range(int(rest))]
        if kind == b"%":
            return {self.read(): self.read() for _ in range(int(rest))}
        assert kind == b":", line
        return int(rest)

    def is_closed(self) -> bool:
        """Wait for more data, and return whether the connection ends instead."""
        try:
            return not self.file.read(1)
        except ConnectionResetError:
            return True
