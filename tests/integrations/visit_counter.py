"""An ASGI application that counts visits in its web session."""

from typing import Any

from dynamo.integrations.asgi import SessionMiddleware


async def count_visits(scope: Any, receive: Any, send: Any) -> None:
    scope["session"]["visits"] = scope["session"].get("visits", 0) + 1
    await send({"type": "http.response.start", "headers": []})


async def visit(app: SessionMiddleware, cookie: bytes = b"") -> tuple[int, bytes]:
    headers: dict[bytes, bytes] = {}

    async def send(message: Any) -> None:
        headers.update(message["headers"])

    scope: Any = {"type": "http", "headers": [(b"cookie", cookie)]}
    await app(scope, None, send)
    return scope["session"]["visits"], headers[b"set-cookie"].partition(b";")[0]
