"""Reads the keys of a running Redis server, through redis-py. It sends no command that writes.

All commands use one connection, which is never reopened. A SCAN cursor is not valid after a restart
or failover of Redis, so continuing on a new connection could miss keys without an error.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib.util import find_spec
from typing import Any, NamedTuple
from urllib.parse import unquote, unquote_to_bytes, urlsplit

from dynamo.admin.errors import Refused
from dynamo.client.errors import ConfigurationError, DynamoError

PASSWORD_VARIABLE = "REDISCLI_AUTH"  # as for redis-cli
DEFAULT_PORT = 6379
SCAN_KEYS = 1_000
CONNECT_S, REPLY_S = 10, 30
# Also matches misspelt URLs, whose passwords an error about a missing file would show.
_LIKE_A_URL = re.compile(r"\s*(redis|valkey)[\w+-]*:/", re.IGNORECASE)


class RedisSourceError(DynamoError):
    """The Redis server cannot be read."""


class ErrorReply(NamedTuple):
    text: str


class TlsFiles(NamedTuple):
    """The paths of PEM files: a certificate authority, and the client's certificate and key."""

    ca: str | None = None
    cert: str | None = None
    key: str | None = None


@dataclass(frozen=True)
class RedisAddress:
    """A parsed URL. Its text has no credentials."""

    host: str
    port: int
    database: int
    uses_tls: bool
    user: str = field(repr=False)
    password: bytes = field(repr=False)

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{'rediss' if self.uses_tls else 'redis'}://{host}:{self.port}/{self.database}"


def is_redis_url(text: str) -> bool:
    return _LIKE_A_URL.match(text) is not None


def parse_redis_url(url: str, default_password: bytes = b"") -> RedisAddress:
    """Errors quote no part of the URL, because any part of an invalid one can be a password."""
    try:
        parts = urlsplit(url)
        path = re.fullmatch(r"/?([0-9]{0,9})", parts.path)
        has_more = "?" in url or "#" in url
        if parts.scheme not in ("redis", "rediss") or not parts.hostname or not path or has_more:
            raise ValueError
        parts.hostname.encode("idna")
        return RedisAddress(
            parts.hostname,
            DEFAULT_PORT if parts.port is None else parts.port,
            int(path[1] or 0),
            parts.scheme == "rediss",
            unquote(parts.username or ""),
            unquote_to_bytes(parts.password or "") or default_password,
        )
    except ValueError:
        raise ConfigurationError(
            "the Redis URL must be redis://[USER:PASSWORD@]HOST[:PORT][/DB], or the same with "
            "rediss:// for TLS, and cannot have a query",
            hint=f"Percent-encode the password, or put it in {PASSWORD_VARIABLE} instead",
        ) from None


@contextmanager
def open_redis(address: RedisAddress, tls: TlsFiles) -> Iterator[RedisSource]:
    """Connect to a server that has all keys of its database."""
    if find_spec("redis") is None:
        hint = "Run pip install 'dynamo-ring[redis]'"
        raise RedisSourceError("importing from Redis requires redis-py", hint=hint)
    source = RedisSource(address, tls)
    try:
        source.start()
        yield source
    finally:
        source.close()


class RedisSource:
    """One database. `start` sets the attributes, as far as the Redis user's rights allow."""

    def __init__(self, address: RedisAddress, tls: TlsFiles) -> None:
        import redis

        self.address = address
        self.is_replica = False
        self.key_counts: dict[int, int] = {}  # by database
        options: dict[str, Any] = {
            "host": address.host,
            "port": address.port,
            "protocol": 2,
            "socket_connect_timeout": CONNECT_S,
            "socket_timeout": REPLY_S,
        }
        if address.user or address.password:
            options |= {"username": address.user or None, "password": address.password}
        if address.uses_tls:
            options |= {"ssl_ca_certs": tls.ca, "ssl_certfile": tls.cert, "ssl_keyfile": tls.key}
            options |= {"ssl_cert_reqs": "required", "ssl_check_hostname": True}
        kind: Any = redis.SSLConnection if address.uses_tls else redis.Connection
        self._connection = kind(**options)

    def start(self) -> None:
        """Authenticate, check the kind of server, and select the database."""
        (hello,), (report,) = self.run([("HELLO", 2)]), self.run([("INFO",)])
        # An ACL can deny INFO but not HELLO, and a server without HELLO has no ACLs.
        facts = dict(zip(hello[::2], hello[1::2], strict=True)) if type(hello) is list else {}
        info = report.decode(errors="replace") if type(report) is bytes else ""
        is_standalone = facts.get(b"mode") == b"standalone" or "redis_mode:standalone" in info
        if not is_standalone or "cluster_enabled:1" in info:
            raise Refused(
                f"{self.address} is not a standalone Redis server, so it may have only some of the "
                "keys. Redis Cluster is not supported",
                hint="With Sentinel, give the address of the primary",
            )
        if "dynamo_version:" in info:
            raise Refused(f"{self.address} is a dynamo gateway", hint="Give the address of Redis")
        self.is_replica = facts.get(b"role") == b"replica" or "role:slave" in info
        counts = re.findall(r"^db(\d+):keys=(\d+)", info, re.MULTILINE)
        self.key_counts = {int(database): int(keys) for database, keys in counts}
        if self.address.database:
            self._required("SELECT", self.address.database)

    def close(self) -> None:
        self._connection.disconnect()

    def key_pages(self) -> Iterator[list[bytes]]:
        """Yield every key that exists throughout the scan, at least once."""
        cursor = None
        while cursor != b"0":
            cursor, keys = self._required("SCAN", cursor or 0, "COUNT", SCAN_KEYS)
            yield keys

    def run(self, commands: Sequence[Sequence[object]]) -> list[Any]:
        """Send a pipeline, and return its replies. One that failed is an `ErrorReply`."""
        import redis

        if not commands:
            return []
        try:
            self._connection.send_packed_command(self._connection.pack_commands(commands))
            return [self._reply() for _ in commands]
        except redis.AuthenticationError:
            raise self._authentication_error() from None
        except (redis.RedisError, OSError) as error:
            text = f"cannot read {self.address}: {_without_password(error).rstrip('.')}"
            raise RedisSourceError(text, hint=self._tls_hint(text)) from None

    def _reply(self) -> Any:
        import redis

        try:
            return self._connection.read_response()
        except redis.ResponseError as error:
            return ErrorReply(_without_password(error))

    def _required(self, *command: object) -> Any:
        (reply,) = self.run([command])
        if isinstance(reply, ErrorReply):
            raise RedisSourceError(f"{self.address} refused {command[0]}: {reply.text}")
        return reply

    def _authentication_error(self) -> RedisSourceError:
        return RedisSourceError(
            f"authentication with {self.address} failed",
            hint=f"Put the password in {PASSWORD_VARIABLE}, and any user in the URL, as in "
            "redis://USER@HOST. If the server has no password, leave both out",
        )

    def _tls_hint(self, message: str) -> str | None:
        if "CERTIFICATE_VERIFY_FAILED" in message:
            return "Use the host name in the certificate, and --redis-ca for a private authority"
        if not re.search("SSL|reset|closed|pipe", message):
            return None
        if self.address.uses_tls:
            return "If the server requires a client certificate, use --redis-cert and --redis-key"
        return "If the server requires TLS, use rediss://"


def _without_password(error: Exception) -> str:
    """Redis repeats the arguments of a command that it does not know, even those of AUTH."""
    return str(error).partition(", with args")[0]
