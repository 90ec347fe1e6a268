"""Network addresses of nodes."""

from __future__ import annotations

from typing import NamedTuple


class Address(NamedTuple):
    """A host name or IPv4 address, and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"
