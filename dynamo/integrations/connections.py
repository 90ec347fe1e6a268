"""Turns a configured URL or directory into a bucket, with one client per process and location.

Django creates a session store for every request and a cache for every thread, so the adapters
cannot own their clients. Adapters share a client unless their connection options differ.
"""

from __future__ import annotations

import asyncio
import os
import re
import threading
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit, urlunsplit
from weakref import WeakValueDictionary

from dynamo.client.api.aio import AsyncBucket, AsyncClient, connect_async
from dynamo.client.api.blocking import Bucket, Client, connect
from dynamo.client.calls.view import View
from dynamo.client.errors import ConfigurationError
from dynamo.client.options import (
    DEFAULT_URL,
    PER_VIEW,
    Options,
    for_view,
    is_address,
    parse_url,
    resolve,
    take_cache_options,
    with_keywords,
)
from dynamo.client.origin import ForkCounter, after_atexit, reset_on_fork
from dynamo.client.protocol.outage import FailFastDriver

if TYPE_CHECKING:
    from dynamo.embedded.ring import LocalRing

# A bucket, a URL or a directory. None selects DYNAMO_URL.
Store = Bucket[Any] | str | os.PathLike[str] | None
ClientOptions = Mapping[str, Any]  # keywords of `connect`
# The process id, because a forked worker must open an embedded ring to keep it running; the URL or
# directory; and the connection options.
_Key = tuple[int, str, frozenset[tuple[str, Any]]]

# The default for a directory, whose node has no replica to fail over to.
DIRECTORY_TIMEOUT_S = 10
URL_SEPARATOR = re.compile(r"\s*[;,]\s*(?=dynamo://)")

_lock = reset_on_fork(threading.RLock())
_clients: dict[_Key, Client] = {}
_async_clients: dict[_Key, dict[asyncio.AbstractEventLoop, AsyncClient]] = {}
_rings: WeakValueDictionary[tuple[int, str], LocalRing] = (
    WeakValueDictionary()
)  # kept by their clients


class Location:
    """A validated `Store` with its options. Nothing connects or starts until it is opened."""

    def __init__(
        self, store: Store, default_bucket: str, options: ClientOptions | None = None
    ) -> None:
        named = ""
        self._target: Bucket[Any] | str
        if isinstance(store, Bucket):
            self._target = store
            named = bucket_name(store.name, "")
        elif isinstance(store, str | os.PathLike | None):
            self._target = target = os.fspath(store or os.environ.get("DYNAMO_URL") or DEFAULT_URL)
            if is_address(target):
                parse_url(target)
                if store:  # a bucket in DYNAMO_URL is meant for the application's own data
                    named = unquote(urlsplit(target).path[1:])
        else:
            raise ConfigurationError(
                f"expected a URL, a directory or a blocking client's bucket, not {store!r:.60}"
            )
        given = {name: value for name, value in (options or {}).items() if value is not None}
        cache, cache_bytes = take_cache_options(given)
        is_directory = isinstance(self._target, str) and not is_address(self._target)
        if cache and not is_directory:
            raise ConfigurationError("cache=True needs a directory as the location")
        with_keywords(Options(), given)
        if is_directory:
            given |= {"cache": cache, "max_cache_bytes": cache_bytes}
        self.is_bucket_named = bool(named) or "bucket" in given
        self.bucket = given.pop("bucket", named or default_bucket)
        if isinstance(store, Bucket):
            for_view(Options(), given)  # its connection options cannot be changed
        self._view_options = {name: given.pop(name) for name in PER_VIEW if name in given}
        self._connection_options = given

    def open(self) -> Bucket[Any]:
        """Return the bucket, connecting first if this process has not done so yet."""
        if not isinstance(self._target, str):
            return web_view(self._target, self.bucket, self._view_options)
        key, is_new = self._key(self._target), False
        if (client := _clients.get(key)) is None:
            with _locked():
                if (client := _clients.get(key)) is None:
                    client = _clients[key] = self._connect(self._target, Client)
                    is_new = True
        if is_new and client._calls.options.wait_ms:
            client._wait()  # only once, so that later calls can fail fast
        return web_view(client, self.bucket, self._view_options)

    async def open_async(self) -> AsyncBucket[Any] | Bucket[Any]:
        """Like `open`, but with the running loop's asyncio client, if the location can have one."""
        loop = asyncio.get_running_loop()
        if not isinstance(self._target, str):
            return self.open()
        key, is_new = self._key(self._target), False
        if (client := _async_clients.get(key, {}).get(loop)) is None:
            with _locked():
                by_loop = _async_clients.setdefault(key, {})
                # Test clients use a loop for each request. Its successor takes over the client.
                closed = next((other for other in by_loop if other.is_closed()), None)
                if closed is None:
                    client, is_new = self._connect(self._target, AsyncClient), True
                else:
                    client = by_loop.pop(closed)
                by_loop[loop] = client
        if is_new and client._calls.options.wait_ms:
            await client._wait()
        return web_view(client, self.bucket, self._view_options)

    def _key(self, target: str) -> _Key:
        return os.getpid(), target, frozenset(self._connection_options.items())

    def _connect(self, target: str, kind: type[Client | AsyncClient]) -> Any:
        if is_address(target):
            return kind(resolve(target, os.environ, self._connection_options))
        options = {"timeout": DIRECTORY_TIMEOUT_S, **self._connection_options}
        create = connect if kind is Client else connect_async
        return _embedded(target)._connect(
            create, options.pop("via", None), options, caches_by_default=True
        )


def web_view[V: View[Any]](client: V, bucket: str, options: ClientOptions) -> V:
    """Return a view of a bucket that has these options and fails fast while the ring is down."""
    view: V = client._with_options(options)
    if view.name != bucket:
        view = view._bucket(bucket, None, None, None)
    view._driver = view._calls.driver = FailFastDriver(view._driver)
    return view


def bucket_name(given: str, default: str) -> str:
    """Avoid the bucket `default` if a whole client was passed: it holds the application's data."""
    return default if given == Options().bucket else given


def joined(store: Any) -> Any:
    """Turn several URLs or addresses of one ring into one URL. Other stores are left as they are.

    They are given as a list, or as URLs separated by commas or semicolons, as for Redis.
    """
    if isinstance(store, str) and URL_SEPARATOR.search(store):
        store = [store]
    if not isinstance(store, list | tuple):
        return store
    if not all(isinstance(item, str) and is_address(item) for item in store):
        if len(store) == 1:
            return store[0]
        raise ConfigurationError(f"expected a list of URLs or of host:port, not {store!r:.60}")
    items = [part for item in store for part in URL_SEPARATOR.split(item)]
    urls = [item if "://" in item else f"dynamo://{item}" for item in items]
    seeds = ",".join(seed for url in urls for seed in parse_url(url).seeds)
    parts = [urlsplit(url) for url in urls]
    paths, queries = {x.path for x in parts} - {"", "/"}, {x.query for x in parts} - {""}
    if len(paths) > 1 or len(queries) > 1:
        raise ConfigurationError(f"the URLs {urls} have different buckets or options")
    return urlunsplit(("dynamo", seeds, "".join(paths), "".join(queries), "")) if urls else None


def _locked() -> Any:
    ForkCounter.notice()  # noticing a fork resets the lock, so do it before taking the lock
    return _lock


def _embedded(path: str) -> LocalRing:
    from dynamo.embedded.ring import BackendRing

    key = os.getpid(), path
    if (ring := _rings.get(key)) is None:
        ring = _rings[key] = BackendRing(path)
    return ring


def close_all() -> None:
    """Close the clients that `Location` has opened. This runs at process exit."""
    while _clients:
        _clients.popitem()[1].close()
    while _async_clients:
        for client in _async_clients.popitem()[1].values():
            client._driver.close()


after_atexit(close_all)
