"""The console's routes. The JSON under /api is private to the page and may change in any release.

The access token is in the fragment of the link, which browsers do not send, and the page passes it
as a bearer token. A cookie would be shared with every other port on the same host.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from socket import socket
from typing import Protocol

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp

from dynamo.admin.connection import AdminConnection
from dynamo.client.errors import (
    AccessDenied,
    ConfigurationError,
    DynamoError,
    KeyInvalid,
    WrongType,
)
from dynamo.client.formatting import join_words
from dynamo.frontends.asgi.application import application, bearer_token
from dynamo.frontends.asgi.responses import HttpError, json_response
from dynamo.frontends.asgi.serving import serve_in_thread
from dynamo.frontends.console import keys
from dynamo.frontends.console.buckets import Buckets
from dynamo.frontends.console.history import WINDOWS_S
from dynamo.frontends.console.monitor import Monitor
from dynamo.frontends.console.timeline import Event

STATIC = Path(__file__).parent / "static"
# The system's MIME table is not used: browsers refuse a module that it labels incorrectly.
MEDIA_TYPES = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
}
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)


class Demo(Protocol):
    """The controls that `dynamo demo --web` adds to the page."""

    def state(self) -> dict[str, object]: ...

    def events(self) -> list[Event]: ...

    def start(self, action: str) -> None: ...


@contextmanager
def serve_console(monitor: Monitor, listener: socket, demo: Demo | None = None) -> Iterator[str]:
    """Serve the console in the background, and yield its link with a new access token."""
    token = secrets.token_urlsafe(24)
    with serve_in_thread(_application(monitor, token, demo), listener) as url:
        yield f"{url}/#token={token}"


def _application(monitor: Monitor, token: str, demo: Demo | None) -> ASGIApp:
    connection = monitor.connection
    default_bucket = connection.options().bucket

    def state(request: Request) -> dict[str, object]:
        window, allowed = request.query_params.get("window", ""), [*map(str, WINDOWS_S)]
        if window and window not in allowed:
            raise HttpError(400, f"window must be {join_words(allowed, 'or')} seconds")
        events, node = demo.events() if demo else (), request.query_params.get("node")
        more = {"demo": demo.state() if demo else None, "bucket": default_bucket}
        return monitor.state(events, int(window or 0), node) | more

    def listing(request: Request) -> object:
        query = request.query_params
        bucket, prefix = query.get("bucket") or default_bucket, query.get("prefix", "")
        after, only_groups = query.get("after", ""), query.get("show") == "groups"
        return keys.list_keys(connection, monitor.survey, bucket, prefix, after, only_groups)

    def rows(request: Request) -> object:
        query = request.query_params
        bucket, group = query.get("bucket") or default_bucket, query.get("group", "")
        return keys.list_rows(connection, monitor.survey, bucket, group, query.get("after", ""))

    def key(request: Request) -> object:
        query = request.query_params
        bucket, group = query.get("bucket") or default_bucket, query.get("group", "")
        return keys.inspect(connection, monitor.survey, bucket, group, query.get("key", ""))

    api, buckets = partial(_api, connection, token), Buckets(connection)
    routes = [
        api("state", state),
        api("history", lambda request: state(request)["history"]),
        api("buckets", lambda x: buckets.state(monitor.survey, "count" in x.query_params)),
        api("keys", listing),
        api("conflicts", lambda request: keys.list_conflicts(connection)),
        api("rows", rows),
        api("key", key),
        *(_static(path) for path in STATIC.rglob("*") if path.suffix in MEDIA_TYPES),
    ]
    if demo:
        routes.append(api("demo/{name}", lambda x: demo.start(x.path_params["name"]), "POST"))
    return application(routes, policy=POLICY)


def _api(
    connection: AdminConnection,
    token: str,
    path: str,
    handler: Callable[[Request], object],
    method: str = "GET",
) -> Route:
    """Return an authenticated route. Its handler runs on Starlette's thread pool and may block."""

    def endpoint(request: Request) -> Response:
        if not secrets.compare_digest(bearer_token(request), token.encode()):
            message = "the access token is missing or invalid: open the link shown in the terminal"
            raise HttpError(401, message, headers={"WWW-Authenticate": "Bearer"})
        try:
            with connection.suggestions():
                return json_response(handler(request))
        except AccessDenied as error:
            raise HttpError(403, str(error), error="Denied") from error
        except DynamoError as error:
            status = 400 if isinstance(error, ConfigurationError | KeyInvalid | WrongType) else 503
            raise HttpError(status, str(error), error=type(error).__name__) from error

    return Route(f"/api/{path}", endpoint, methods=[method])


def _static(path: Path) -> Route:
    def endpoint(request: Request) -> Response:
        return Response(path.read_bytes(), media_type=MEDIA_TYPES[path.suffix])

    return Route("/" + path.relative_to(STATIC).as_posix().removesuffix("index.html"), endpoint)
