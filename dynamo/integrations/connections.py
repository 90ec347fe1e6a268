"""Turns a configured URL or directory into a bucket, with one client per process and location.

Django creates a session store for every request and a cache for every thread, so the adapters
cannot own their clients.
"""

from __future__ import annotations

import os
import re
import threading
from typing import Any
from urllib.parse import unquote, urlsplit

from dynamo.client.api.blocking import Bucket, Client, connect
from dynamo.client.errors import ConfigurationError
from dynamo.client.options import DEFAULT_URL, Options, parse_url
from dynamo.client.origin import ForkCounter, after_atexit, reset_on_fork

# A bucket, a URL or a directory. None selects DYNAMO_URL.
Store = Bucket[Any] | str | os.PathLike[str] | None

# A directory takes no options, and its node has no replica to fail over to.
DIRECTORY_TIMEOUT_S = 10

_lock = reset_on_fork(threading.RLock())
# By process id too, because a forked worker must open an embedded ring to keep it running.
_clients: dict[tuple[int, str], Client] = {}


class Location:
    """A validated `Store`. It does not connect or start a node until `open` is called."""

    def __init__(self, store: Store, default_bucket: str) -> None:
        self.bucket = default_bucket
        self._target: Bucket[Any] | str
        if isinstance(store, Bucket):
            self._target = store
            self.bucket = bucket_name(store.name, default_bucket)
            return
        if not isinstance(store, str | os.PathLike | None):
            raise ConfigurationError(
                f"expected a URL, a directory or a blocking client's bucket, not {store!r:.60}"
            )
        self._target = target = os.fspath(store or os.environ.get("DYNAMO_URL") or DEFAULT_URL)
        if _is_address(target):
            parse_url(target)
            if store:  # a bucket in DYNAMO_URL is meant for the application's own data
                self.bucket = unquote(urlsplit(target).path[1:]) or default_bucket

    def open(self) -> Bucket[Any]:
        """Return the bucket, connecting first if this process has not done so yet."""
        client = _client(self._target) if isinstance(self._target, str) else self._target
        return client if client.name == self.bucket else client.bucket(self.bucket)


def bucket_name(given: str, default: str) -> str:
    """Avoid the bucket `default` if a whole client was passed: it holds the application's data."""
    return default if given == Options().bucket else given


def _is_address(target: str) -> bool:
    """Mistyped URLs count, so that they raise an error instead of creating a directory."""
    return "://" in target or re.match(r"[^/]*:", target) is not None


def _client(target: str) -> Client:
    key = os.getpid(), target
    if key not in _clients:
        ForkCounter.notice()  # noticing a fork resets the lock, so do it before taking the lock
        with _lock:
            if key not in _clients:
                _clients[key] = connect(target) if _is_address(target) else _embedded(target)
    return _clients[key]


def _embedded(path: str) -> Client:
    from dynamo.embedded.layout import resolve_path
    from dynamo.embedded.ring import local

    exists = (resolve_path(path) / "ring.json").exists()
    return local(nodes=None if exists else 1, path=path).client(timeout=DIRECTORY_TIMEOUT_S)


def close_all() -> None:
    """Close the clients that `Location` has opened. This runs at process exit."""
    while _clients:
        _clients.popitem()[1].close()


after_atexit(close_all)
