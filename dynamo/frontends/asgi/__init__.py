"""The ASGI foundation of the commands that serve HTTP. It requires the `web` extra.

    application   builds a Starlette application with the guard and JSON errors
    guard         checks `Host` and `Origin`, and adds security headers
    http1         request targets, message framing and `Expect`
    responses     JSON responses and errors
    serving       opens the port and runs uvicorn
    workers       runs several server processes on one port

This module works without the extra: call `require` before importing the others.
"""

from __future__ import annotations

from importlib.util import find_spec

from dynamo.client.errors import DynamoError

LIBRARIES = ("starlette", "uvicorn")


class MissingExtra(DynamoError):
    """A command needs optional dependencies that are not installed."""


def require(command: str) -> None:
    """Raise `MissingExtra` with installation instructions unless the `web` extra is installed."""
    if missing := [name for name in LIBRARIES if find_spec(name) is None]:
        raise MissingExtra(
            f"{command} requires {' and '.join(missing)}",
            hint="Run pip install 'dynamo-ring[web]'",
        )
