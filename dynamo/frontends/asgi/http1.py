"""The rules of HTTP/1.1 (RFC 9112) that uvicorn leaves to the application."""

from __future__ import annotations

import re
from urllib.parse import unquote

from starlette.types import Message, Receive, Scope, Send

from dynamo.frontends.asgi.responses import HttpError

_ABSOLUTE = re.compile(rb"https?://([^/]*)(.*)", re.IGNORECASE)


def to_origin_form(scope: Scope) -> Scope:
    """Reduce a target such as http://HOST/PATH to its path. Its host replaces the Host header."""
    absolute = _ABSOLUTE.fullmatch(scope["raw_path"])
    if absolute is None:
        return scope
    host, path = absolute[1], absolute[2] or b"/"
    headers = [(b"host", host), *(field for field in scope["headers"] if field[0] != b"host")]
    return {**scope, "raw_path": path, "path": unquote(path.decode()), "headers": headers}


def framing_error(scope: Scope, headers: dict[bytes, bytes]) -> HttpError | None:
    """Reject a request whose end a proxy could see elsewhere (section 6.1)."""
    if b"transfer-encoding" in headers and (
        b"content-length" in headers or scope["http_version"] == "1.0"
    ):
        message = "Transfer-Encoding cannot be used with Content-Length or with HTTP/1.0"
        return HttpError(400, message, error="InvalidHeader", headers={"Connection": "close"})
    return None


def closing_unless_continued(receive: Receive, send: Send) -> tuple[Receive, Send]:
    """Close the connection after a response to `Expect: 100-continue` that declines the body.

    The client need not send that body, so the server would take the next request for it.
    """
    continued = False

    async def receive_body() -> Message:
        nonlocal continued
        continued = True
        return await receive()

    async def send_response(message: Message) -> None:
        if message["type"] == "http.response.start" and not continued:
            message["headers"] = [*message.get("headers", ()), (b"connection", b"close")]
        await send(message)

    return receive_body, send_response
