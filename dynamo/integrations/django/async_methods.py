"""Builds the async methods of the Django backends from their blocking methods."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from asgiref.sync import sync_to_async

from dynamo.integrations.threads import in_thread


def threaded[R](method: Callable[..., R]) -> Callable[..., Coroutine[Any, Any, R]]:
    """Return an async method that does not wait for the ring in Django's thread."""

    async def run(self: Any, /, *args: Any, **kwargs: Any) -> R:
        bound: Callable[..., R] = getattr(self, method.__name__)
        if type(self).__module__ == method.__module__:
            return await in_thread(bound, *args, **kwargs)
        return await sync_to_async(bound)(*args, **kwargs)  # a subclass may use the database

    return run
