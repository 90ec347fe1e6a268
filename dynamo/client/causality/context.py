"""The causal context of one key, as an opaque object and as a text token.

    token = base64url( version u8 | crc32 of the rest, 4 bytes | bytes from the node )

The checksum only lets the client reject a corrupt token early, with a ValueError. Forgery is
prevented by the keyed hash that the node puts inside the context.
"""

from __future__ import annotations

import binascii
import re
from base64 import urlsafe_b64decode
from enum import Enum
from typing import Final
from zlib import crc32

_FORBIDDEN = re.compile("[+/= \n\t]")
_URL_SAFE = bytes.maketrans(b"+/", b"-_")
TOKEN_VERSION = 1
_HEAD = 5


class Auto(Enum):
    """The default for `put(..., context=)`: use the context of the caller's last read, if any."""

    AUTO = "AUTO"

    def __repr__(self) -> str:
        return "dynamo.AUTO"


AUTO: Final = Auto.AUTO


class Context:
    """The versions that a read saw. Pass it to `put` or `delete` to replace exactly those."""

    __slots__ = ("_raw",)

    def __init__(self, raw: bytes) -> None:
        self._raw = raw

    def __bytes__(self) -> bytes:
        return self._raw

    def __eq__(self, other: object) -> bool:
        return self._raw == other._raw if isinstance(other, Context) else NotImplemented

    def __hash__(self) -> int:
        return hash(self._raw)

    def __repr__(self) -> str:
        return f"<Context {crc32(self._raw):08x}, {len(self._raw)} bytes>"

    def to_token(self) -> str:
        """Encode the context as text that is safe in a URL or a web form."""
        return to_text(TOKEN_VERSION, self._raw)

    @classmethod
    def from_token(cls, token: str) -> Context:
        """Decode the result of `to_token`. Raises ValueError for any other input."""
        return cls(from_text(TOKEN_VERSION, token, "context"))


def to_text(version: int, raw: bytes) -> str:
    """Encode a token. The version identifies the kind of content."""
    body = (version << 32 | crc32(raw)).to_bytes(5, "big") + raw
    return binascii.b2a_base64(body).translate(_URL_SAFE, b"=\n").decode("ascii")


def from_text(version: int, token: str, what: str) -> bytes:
    """Decode the result of `to_text`. Raises ValueError for any other input."""
    if not isinstance(token, str):
        raise ValueError(f"a {what} token must be a str, not {type(token).__name__}")
    if not token.isascii() or _FORBIDDEN.search(token):
        raise ValueError(f"not a {what} token: it contains invalid characters")
    try:
        body = urlsafe_b64decode(token + "=" * (-len(token) % 4))
    except binascii.Error, ValueError:
        raise ValueError(f"not a {what} token: not base64") from None
    if len(body) < _HEAD or body[0] != version:
        raise ValueError(f"not a {what} token, or one from a newer release")
    raw = body[_HEAD:]
    if crc32(raw) != int.from_bytes(body[1:_HEAD], "big"):
        raise ValueError(f"corrupt {what} token: its checksum does not match")
    return raw
