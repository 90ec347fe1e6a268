"""Bearer tokens, and the ring client that serves each of them.

Each token has a client with its own access key, so the nodes decide what it may do. `rights`
applies their decision before a body is read.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any

from dynamo.client.access_key import read_key
from dynamo.client.api.aio import AsyncClient
from dynamo.client.encoding.codec import Coder
from dynamo.client.errors import ConfigurationError
from dynamo.frontends.asgi.responses import HttpError
from dynamo.net.key_files import read_secret
from dynamo.osutil.textfile import decode_text

TOKEN_CHARS_MIN = 32
NO_KEY = "-"
TOKEN = re.compile(rf"[\w.~+/=-]{{{TOKEN_CHARS_MIN},}}", re.ASCII)

Tokens = Mapping[bytes, str]  # the SHA-256 of a token -> its access key file, or "" for none
# Creates a client with this access key file, or with "" one without a key, whatever the URL says.
Connect = Callable[[str], AsyncClient]


def digest_of(token: bytes) -> bytes:
    """Return the form in which `Tokens` holds a token."""
    return sha256(token).digest()


def read_tokens(path: Path) -> Tokens:
    """Parse lines of the form `TOKEN KEY_FILE`. Errors never quote a line, which is a secret."""
    read_secret(path, ("tokens",))  # only for its check of the permissions: the file is not JSON
    try:
        lines = decode_text(path.read_bytes()).splitlines()
    except ValueError:
        raise ConfigurationError(f"{path} is not a text file") from None
    tokens: dict[bytes, str] = {}
    for number, line in enumerate(map(str.strip, lines), 1):
        if not line or line.startswith("#"):
            continue
        token, *rest = line.split(None, 1)
        if not rest or not TOKEN.fullmatch(token):
            raise ConfigurationError(
                f"{path}, line {number}: expected a token of at least {TOKEN_CHARS_MIN} "
                f"characters, then an access key file or {NO_KEY}",
                hint="Generate a token with `openssl rand -hex 32`",
            )
        digest = digest_of(token.encode())
        if digest in tokens:
            raise ConfigurationError(f"{path}, line {number}: this token is listed twice")
        key = "" if rest[0] == NO_KEY else str(path.absolute().parent / Path(rest[0]).expanduser())
        read_key(key)
        tokens[digest] = key
    if not tokens:
        raise ConfigurationError(f"{path} contains no tokens")
    return tokens


class Clients:
    """One worker's ring clients. Without `tokens`, all requests share one that has no key."""

    def __init__(self, connect: Connect, tokens: Tokens | None) -> None:
        self._tokens = tokens
        keys = {""} if tokens is None else {*tokens.values()}
        self._clients = {key: _undecoded(connect(key)) for key in keys}

    @property
    def has_tokens(self) -> bool:
        return self._tokens is not None

    def find(self, token: bytes) -> AsyncClient | None:
        """Return the client for a token, or None if it is invalid."""
        if self._tokens is None:
            return self._clients[""]
        # Digests are compared, so the time that the lookup takes reveals nothing about a token.
        key = self._tokens.get(digest_of(token))
        return None if key is None else self._clients[key]

    def authenticate(self, token: bytes) -> AsyncClient:
        """Return the client for a request's bearer token."""
        client = self.find(token)
        if client is None:
            message = "the bearer token is missing or invalid: send Authorization: Bearer TOKEN"
            raise HttpError(401, message, headers={"WWW-Authenticate": "Bearer"})
        return client

    def all(self) -> list[AsyncClient]:
        return [*self._clients.values()]

    async def aclose(self) -> None:
        for client in self.all():
            await client.aclose()


class _Payloads(Coder):
    """Passes payloads through unchanged, whatever codec the URL selects."""

    __slots__ = ()

    def encode(self, key: Any, value: bytes) -> bytes:
        return value

    def decode(self, key: Any, payload: bytes) -> bytes:
        return payload


def _undecoded(client: AsyncClient) -> AsyncClient:
    client._calls.coder = _Payloads()
    return client
