"""A Django cache backend: "BACKEND": "dynamo.integrations.django.cache.DynamoCache"."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from dynamo.client.encoding.pickling import decode, encode
from dynamo.client.errors import ConfigurationError
from dynamo.client.options import CACHE_OPTIONS, Options, with_keywords
from dynamo.integrations.cache import Cache, Ttl, pickled_integer
from dynamo.integrations.cache_errors import OPTION, IgnoredErrors
from dynamo.integrations.connections import ClientOptions, Store, joined
from dynamo.integrations.django import checks
from dynamo.integrations.django.async_methods import threaded

Version = int | None


class DynamoCache(checks.CheckedCache, BaseCache):
    """Stores pickled values at LOCATION, one or more URLs or a directory, or else at DYNAMO_URL.

    OPTIONS holds client options and IGNORE_EXCEPTIONS.
    """

    def __init__(self, location: Store | Sequence[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        options = dict(params.get("OPTIONS", {}))
        self._ignored = IgnoredErrors(options.pop(OPTION, False))
        store = joined(location or getattr(settings, "DYNAMO_URL", None))
        self._cache = Cache(store, "django:", _client_options(options))

    def _key(self, key: str, version: Version) -> str:
        return str(self.make_and_validate_key(key, version))

    def get_backend_timeout(self, timeout: Ttl = DEFAULT_TIMEOUT) -> Ttl:
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else float(seconds)

    def get(self, key: str, default: Any = None, version: Version = None) -> Any:
        data = None
        with self._ignored:
            data = self._cache.get(self._key(key, version))
        return default if data is None else decode(data)

    def has_key(self, key: str, version: Version = None) -> bool:
        with self._ignored:
            return self._cache.has(self._key(key, version))
        return False

    def set(
        self, key: str, value: Any, timeout: Ttl = DEFAULT_TIMEOUT, version: Version = None
    ) -> None:
        name, data = self._key(key, version), _dump(value)
        with self._ignored:
            self._cache.set(name, data, self.get_backend_timeout(timeout))
            return
        self._ignored.discard(self._cache, [name])

    def add(
        self, key: str, value: Any, timeout: Ttl = DEFAULT_TIMEOUT, version: Version = None
    ) -> bool:
        ttl = self.get_backend_timeout(timeout)
        with self._ignored:
            return self._cache.add(self._key(key, version), _dump(value), ttl)
        return False

    def touch(self, key: str, timeout: Ttl = DEFAULT_TIMEOUT, version: Version = None) -> bool:
        with self._ignored:
            return self._cache.touch(self._key(key, version), self.get_backend_timeout(timeout))
        return False

    def delete(self, key: str, version: Version = None) -> bool:
        with self._ignored:
            return self._cache.delete(self._key(key, version))
        return False

    def incr(self, key: str, delta: int = 1, version: Version = None) -> Any:
        def incremented(data: bytes | None) -> bytes:
            if data is None:
                raise ValueError(f"Key {key!r} not found")
            return _dump(decode(data) + delta)

        with self._ignored:
            return decode(self._cache.increment(self._key(key, version), delta, incremented))
        return None

    def get_many(self, keys: Iterable[str], version: Version = None) -> dict[str, Any]:
        names = {self._key(key, version): key for key in keys}
        with self._ignored:
            return {names[key]: decode(data) for key, data in self._cache.get_many(names).items()}
        return {}

    def set_many(
        self, data: Mapping[str, Any], timeout: Ttl = DEFAULT_TIMEOUT, version: Version = None
    ) -> list[str]:
        items = {self._key(key, version): _dump(value) for key, value in data.items()}
        with self._ignored:
            self._cache.set_many(items, self.get_backend_timeout(timeout))
            return []
        self._ignored.discard(self._cache, items)
        return list(data)

    def delete_many(self, keys: Iterable[str], version: Version = None) -> None:
        with self._ignored:
            self._cache.delete_many([self._key(key, version) for key in keys])

    def clear(self) -> None:
        with self._ignored:
            self._cache.clear()

    aget = threaded(get)
    ahas_key = threaded(has_key)
    atouch = threaded(touch)
    adelete = threaded(delete)
    aincr = threaded(incr)
    aget_many = threaded(get_many)
    adelete_many = threaded(delete_many)
    aclear = threaded(clear)
    _aset = threaded(set)  # noqa: A003 - the method
    _aadd = threaded(add)
    _aset_many = threaded(set_many)

    async def aset(
        self, key: str, value: Any, timeout: Ttl = DEFAULT_TIMEOUT, version: Version = None
    ) -> None:
        await _evaluate(value)
        await self._aset(key, value, timeout, version)

    async def aadd(
        self, key: str, value: Any, timeout: Ttl = DEFAULT_TIMEOUT, version: Version = None
    ) -> bool:
        await _evaluate(value)
        return await self._aadd(key, value, timeout, version)

    async def aset_many(
        self, data: Mapping[str, Any], timeout: Ttl = DEFAULT_TIMEOUT, version: Version = None
    ) -> list[str]:
        await _evaluate(*data.values())
        return await self._aset_many(data, timeout, version)


def _dump(value: Any) -> bytes:
    return pickled_integer(value) or encode(value)


async def _evaluate(*values: Any) -> None:
    """Pickling a QuerySet runs its query, so do that first in the thread of Django's connection."""
    if not all(type(value) in (str, bytes, int, float, bool) for value in values):
        await sync_to_async(encode)(values)


def _client_options(options: ClientOptions) -> ClientOptions:
    """Return the client options among OPTIONS, and warn about the others."""
    known = {}
    for name, value in options.items():
        try:
            if name not in CACHE_OPTIONS:
                with_keywords(Options(), {name: None})  # checks only the name
        except ConfigurationError as error:
            warnings.warn(f"the cache ignores {name!r} in OPTIONS: {error}", stacklevel=1)
        else:
            known[name] = value
    return known


checks.log_unless_installed(checks.check_session_cache)
