"""Finds the requests of Flask, Django and Starlette, without importing any of them.

Flask and Django send signals. Starlette, and so FastAPI, has neither a signal nor a context
variable, and runs parts of a request in threads, so its `__call__` method is wrapped.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial, wraps
from typing import Any

from dynamo.client.causality.scopes import (
    Activation,
    Entered,
    enter,
    entered,
    innermost,
    leave,
    leave_own,
    request,
)
from dynamo.client.origin import reset_on_fork

UNHOOKED = ["flask", "django.core.signals", "starlette.applications"]  # not imported yet
# Each returns a framework's current request.
REQUEST_LOOKUPS: list[Callable[[], Entered | None]] = []
_SCOPE = "_dynamo_request"
_hooking = reset_on_fork(threading.RLock())


def current() -> Entered | None:
    """Return the innermost block, or a request that its framework has not signalled."""
    inner = innermost.get()
    if inner is None or inner.is_implicit or inner.activation.has_ended:
        for find in REQUEST_LOOKUPS:
            found = find()
            if found is not None and (inner is None or not found.activation.has_ended):
                return found
    return inner


def hook() -> bool:
    """Hook the frameworks that have been imported. False while one is still being imported."""
    if not any(map(sys.modules.get, UNHOOKED)):
        return True
    with _hooking:
        UNHOOKED[:] = [name for name in UNHOOKED if not _subscribe(name)]
    join_request()
    return not any(map(sys.modules.get, UNHOOKED))


def _subscribe(name: str) -> bool:
    """Hook one framework. Returns False until it is fully imported."""
    module: Any = sys.modules.get(name)
    if name == "starlette.applications":
        return _wrap_starlette(module)
    ends = "request_tearing_down" if name == "flask" else "request_finished"
    if not hasattr(module, "request_started") or not hasattr(module, ends):
        return False
    if name == "flask":
        REQUEST_LOOKUPS.append(_flask_block)
    with suppress(RuntimeError):  # an old Flask without signals
        module.request_started.connect(_begin, weak=False)
        getattr(module, ends).connect(_end, weak=False)
    return True


# --- Flask and Django


class _Signalled(request):
    """A scope created for a framework. If it is never ended, the next request replaces it."""

    __slots__ = ("thread",)

    def __init__(self) -> None:
        super().__init__()
        self.thread = threading.get_ident()


def _flask_request() -> _Signalled | None:
    """The scope of the current Flask request, created on first use.

    It is stored on Flask's request object because the signals do not span the whole request:
    `open_session` and URL converters run before them, and a streamed body runs after them.
    """
    flask: Any = sys.modules.get("flask")
    is_inside = getattr(flask, "has_request_context", None)
    if is_inside is None or not is_inside():
        return None
    attributes = vars(flask.request._get_current_object())
    scope: _Signalled = attributes.get(_SCOPE) or attributes.setdefault(_SCOPE, _Signalled())
    return scope


def _flask_block() -> Entered | None:
    """After the signals, a request continues only in the thread that streams its body."""
    scope = _flask_request()
    if scope is None:
        return None
    is_streaming = scope._activation.has_ended and scope.thread == threading.get_ident()
    return Entered(scope, Activation() if is_streaming else scope._activation)


def _begin(*_: Any, **__: Any) -> None:
    inner = entered()
    if inner is not None:
        if type(inner.request) is not _Signalled:
            return  # already inside `per_request` or an explicit scope
        leave()
    enter(_flask_request() or _Signalled(), is_implicit=True)


def _end(*_: Any, **__: Any) -> None:
    inner = innermost.get()
    if inner is not None and type(inner.request) is _Signalled:
        leave()


def join_request() -> None:
    """Enter the current request if it started before the signals were connected."""
    if innermost.get() is None and _flask_request() is not None:
        _begin()


# --- ASGI


async def serve(
    call: Callable[[], Awaitable[None]], scope: dict[str, Any], is_implicit: bool = False
) -> None:
    """Run an ASGI call in the request of its connection scope, which the first caller creates."""
    inner = entered()
    is_inside = inner is not None and (
        scope.get(_SCOPE) is inner.request or (is_implicit and not inner.is_implicit)
    )
    if is_inside or scope["type"] == "lifespan":
        await call()
        return
    own = scope[_SCOPE] = request()
    enter(own, is_implicit)
    try:
        await call()
    finally:
        leave_own(own, isinstance(sys.exception(), GeneratorExit))


def _wrap_starlette(module: Any) -> bool:
    if not hasattr(module, "Starlette"):
        return False
    call = module.Starlette.__call__

    @wraps(call)
    async def in_request(app: Any, scope: Any, receive: Any, send: Any) -> None:
        await serve(partial(call, app, scope, receive, send), scope, is_implicit=True)

    module.Starlette.__call__ = in_request
    return True
