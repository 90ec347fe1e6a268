"""Runs each request of a web framework in its own `dynamo.request` scope.

Flask, Starlette, FastAPI and Django under WSGI need no wrapper (see `frameworks`). For others:

    application = dynamo.per_request(application)             WSGI
    application = dynamo.per_request(get_asgi_application())  ASGI
"""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from dynamo.client.causality import frameworks, scopes


def per_request(app: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a WSGI or ASGI application so that each request runs in its own `dynamo.request`."""
    return _Asgi(app) if _is_asgi(app) else _Wsgi(app)


def _is_asgi(app: Callable[..., Any]) -> bool:
    call = getattr(app, "__call__", None)  # noqa: B004 - the method itself is inspected below
    if inspect.iscoroutinefunction(app) or inspect.iscoroutinefunction(call):
        return True
    try:
        signature = inspect.signature(app, annotation_format=Format.FORWARDREF)
        signature.bind(None, None)  # environ, start_response
    except TypeError:
        return True
    except ValueError:  # a C function without a signature
        pass
    return False


class _Asgi:
    def __init__(self, app: Callable[..., Any]) -> None:
        self.app = app

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        await frameworks.serve(partial(self.app, scope, receive, send), scope)


class _Wsgi:
    def __init__(self, app: Callable[..., Any]) -> None:
        self.app = app

    def __call__(self, environ: Any, start_response: Any) -> Iterable[bytes]:
        with scopes.request() as request:
            body: Iterable[bytes] = self.app(environ, start_response)
            # A list is already complete, and wrapping a file would disable the server's sendfile.
            wrapper = environ.get("wsgi.file_wrapper")
            if isinstance(body, list | tuple) or (
                isinstance(wrapper, type) and isinstance(body, wrapper)
            ):
                return body
            return _Body(body, request)


class _Body:
    """A streamed response body, generated inside its request, which lasts until `close`."""

    def __init__(self, body: Iterable[bytes], request: scopes.request) -> None:
        self._body = body
        self._request = request
        self._parts: Iterator[bytes] | None = None
        scopes.hold(request, id(self))

    def __iter__(self) -> _Body:
        return self

    def __next__(self) -> bytes:
        with self._request:
            if self._parts is None:
                self._parts = iter(self._body)
            return next(self._parts)

    def close(self) -> None:
        """Close the body. Servers call this even if it was not sent completely."""
        with self._request:
            scopes.release(self._request, id(self))
            if (close := getattr(self._body, "close", None)) is not None:
                close()
