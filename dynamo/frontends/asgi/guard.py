"""Protect a local server from other websites that are open in the user's browser.

Any page can send requests to a loopback port. The `Origin` check rejects those. A page can also
point its own host name at 127.0.0.1 (DNS rebinding), which the `Host` check rejects. The port in
`Host` is not checked, so that SSH tunnels and container port mappings work.
"""

from __future__ import annotations

import functools
import ipaddress
import re
from collections.abc import Collection

from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dynamo.frontends.asgi import http1
from dynamo.frontends.asgi.responses import HttpError

ANY_HOST = "*"
# The Content-Security-Policy of an API: a browser runs and loads nothing from its responses.
NO_ACTIVE_CONTENT = "default-src 'none'; frame-ancestors 'none'; sandbox"
HEADERS = (
    (b"cache-control", b"no-store"),
    (b"x-content-type-options", b"nosniff"),
    (b"referrer-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
)
HOST_HINT = "Connect to localhost or 127.0.0.1"
_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([0-9a-z._~%!$&'()*+,;=-]*))(?::[0-9]*)?")  # RFC 3986


def is_loopback(host: str) -> bool:
    """Whether a host is `localhost` or a loopback address. Names are not resolved."""
    try:
        return host.lower() == "localhost" or ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


class BrowserGuard:
    """ASGI middleware. It allows loopback hosts and `hosts`, which may contain `ANY_HOST`.

    `host_hint` is the remedy for any other host. `public_paths` are served for every host.
    """

    def __init__(
        self,
        app: ASGIApp,
        hosts: Collection[str] = (),
        policy: str = NO_ACTIVE_CONTENT,
        host_hint: str = HOST_HINT,
        public_paths: Collection[str] = (),
    ) -> None:
        self._app = app
        self._hosts = {host.lower().strip("[]") for host in hosts}
        self._host_hint = host_hint
        self._public_paths = public_paths
        self._headers = (*HEADERS, (b"content-security-policy", policy.encode()))
        self._host_error = functools.lru_cache(maxsize=32)(self._host_error_uncached)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message.get("headers", ()), *self._headers]
            await send(message)

        scope = http1.to_origin_form(scope)
        headers, app = dict(scope["headers"]), self._app
        if error := http1.framing_error(scope, headers) or self._check(scope, headers):
            app = error.response()
        elif scope["method"] == "OPTIONS" and scope["raw_path"] == b"*":
            app = Response(None, 204)
        if b"expect" in headers:
            await app(scope, *http1.closing_unless_continued(receive, send_with_headers))
        else:
            await app(scope, receive, send_with_headers)

    def _check(self, scope: Scope, headers: dict[bytes, bytes]) -> HttpError | None:
        host = headers.get(b"host", b"").lower()  # h11 has rejected a repeated one
        if scope["path"] not in self._public_paths and (error := self._host_error(host)):
            return error
        # Both schemes are accepted, because a proxy may terminate TLS.
        own = (b"http://" + host, b"https://" + host)
        for name, value in scope["headers"]:
            if name == b"origin" and value.lower() not in own:
                message = "requests from other websites are not allowed"
                return HttpError(403, message, error="OriginNotAllowed")
        return None

    def _host_error_uncached(self, header: bytes) -> HttpError | None:
        match = _HOST.fullmatch(text := header.decode("latin-1"))
        if match is None:
            message = f"the Host header must be a name and an optional port, not {text!r:.100}"
            return HttpError(400, message, error="InvalidHeader")
        host = match[1] or match[2]
        if ANY_HOST in self._hosts or host in self._hosts or is_loopback(host):
            return None
        message = f"the Host header {host!r:.100} is not an allowed name of this server"
        return HttpError(403, f"{message}. {self._host_hint}", error="HostNotAllowed")
