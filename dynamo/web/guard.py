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

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dynamo.web.responses import HttpError

ANY_HOST = "*"
# The Content-Security-Policy of an API: a browser runs and loads nothing from its responses.
NO_ACTIVE_CONTENT = "default-src 'none'; frame-ancestors 'none'; sandbox"
HEADERS = (
    (b"cache-control", b"no-store"),
    (b"x-content-type-options", b"nosniff"),
    (b"referrer-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
)
_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([0-9a-z._-]+))(?::[0-9]{1,5})?")


def is_loopback(host: str) -> bool:
    """Whether a host is `localhost` or a loopback address. Names are not resolved."""
    try:
        return host.lower() == "localhost" or ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


class BrowserGuard:
    """ASGI middleware. It allows loopback hosts and `hosts`, which may contain `ANY_HOST`."""

    def __init__(
        self, app: ASGIApp, hosts: Collection[str] = (), policy: str = NO_ACTIVE_CONTENT
    ) -> None:
        self._app = app
        self._hosts = {host.lower().strip("[]") for host in hosts}
        self._headers = (*HEADERS, (b"content-security-policy", policy.encode()))
        self._allows = functools.lru_cache(maxsize=32)(self._allows_uncached)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message.get("headers", ()), *self._headers]
            await send(message)

        error = self._check(scope)
        await (error.response() if error else self._app)(scope, receive, send_with_headers)

    def _check(self, scope: Scope) -> HttpError | None:
        hosts = [value.lower() for name, value in scope["headers"] if name == b"host"]
        if len(hosts) != 1 or not self._allows(hosts[0]):
            message = "the Host header is not an allowed name of this server"
            return HttpError(403, message, error="HostNotAllowed")
        # Both schemes are accepted, because a proxy may terminate TLS.
        own = (b"http://" + hosts[0], b"https://" + hosts[0])
        for name, value in scope["headers"]:
            if name == b"origin" and value.lower() not in own:
                message = "requests from other websites are not allowed"
                return HttpError(403, message, error="OriginNotAllowed")
        return None

    def _allows_uncached(self, header: bytes) -> bool:
        match = _HOST.fullmatch(header.decode("latin-1"))
        if match is None:
            return False
        host = match[1] or match[2]
        return ANY_HOST in self._hosts or host in self._hosts or is_loopback(host)
