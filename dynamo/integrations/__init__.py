"""Session and cache backends for web frameworks. See `dynamo docs web-apps`.

    django.sessions, flask, asgi    session adapters
    django.cache, flask_caching     cache adapters
    limits                          rate limit storage for Flask-Limiter and slowapi
    sessions, session_records       the session implementation, and its reads and writes
    cache, cache_errors             the cache implementation, and IGNORE_EXCEPTIONS
    connections                     one client per process and location
    threads                         blocking calls from coroutines

A framework is imported only when its adapter is used.
"""

from __future__ import annotations

from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING

if not TYPE_CHECKING:  # type checkers must report unknown names

    def __getattr__(name: str) -> ModuleType:
        if name in ("asgi", "django", "flask", "flask_caching", "limits"):
            return import_module(f"{__name__}.{name}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
