"""Build a guarded Starlette application whose errors are all JSON."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute
from starlette.types import ASGIApp, Lifespan

from dynamo.frontends.asgi.guard import HOST_HINT, NO_ACTIVE_CONTENT, BrowserGuard
from dynamo.frontends.asgi.responses import HttpError


def application(
    routes: Sequence[BaseRoute],
    *,
    hosts: Collection[str] = (),
    policy: str = NO_ACTIVE_CONTENT,
    lifespan: Lifespan[Starlette] | None = None,
    host_hint: str = HOST_HINT,
    public_paths: Collection[str] = (),
) -> ASGIApp:
    """Return an application for `routes`, whose endpoints report errors by raising `HttpError`.

    `policy` is the Content-Security-Policy. `BrowserGuard` describes the options for hosts.
    """
    app = Starlette(routes=routes, lifespan=lifespan)
    app.router.redirect_slashes = False
    for kind in (HttpError, HTTPException, Exception):
        app.add_exception_handler(kind, _error_response)
    return BrowserGuard(app, hosts, policy, host_hint, public_paths)


def bearer_token(request: Request) -> bytes:
    """Return the token of an `Authorization: Bearer` header, or b"" if there is none."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    return token.strip().encode("latin-1") if scheme.lower() == "bearer" else b""


async def _error_response(request: Request, error: Exception) -> Response:
    if isinstance(error, HttpError):
        return error.response()
    if isinstance(error, HTTPException):
        message = f"{error.detail.lower()}: {request.method} {request.scope['path'][:200]}"
        return HttpError(error.status_code, message, headers=error.headers).response()
    # Starlette re-raises the exception after this response, and uvicorn logs it.
    writes = request.method not in ("GET", "HEAD")
    return HttpError(500, "internal error; see the server's log", maybe_applied=writes).response()
