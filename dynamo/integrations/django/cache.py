"""A Django cache backend: "BACKEND": "dynamo.integrations.django.cache.DynamoCache"."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any, NoReturn

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.utils.module_loading import import_string

from dynamo.client.encoding.pickling import decode, encode
from dynamo.client.errors import ConfigurationError, NoSuchCall
from dynamo.client.options import CACHE_OPTIONS, Options, with_keywords
from dynamo.client.patterns import escape
from dynamo.integrations.cache import Cache, Ttl, pickled_integer
from dynamo.integrations.cache_errors import OPTION, IgnoredErrors
from dynamo.integrations.connections import ClientOptions, Store, joined
from dynamo.integrations.django import checks, sentry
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
        sentry.rewrite_location(location)
        reverse = params.get("REVERSE_KEY_FUNCTION")
        self._reverse_key = import_string(reverse) if isinstance(reverse, str) else reverse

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

    # --- The calls of django-redis. `client` and `itersize` are accepted, and have no effect. -----

    def ttl(self, key: str, version: Version = None, client: object = None) -> int | None:
        """Return the seconds until a key expires: None for never, and 0 if it is missing."""
        seconds: Ttl = 0
        with self._ignored:
            seconds = self._cache.ttl(self._key(key, version))
        return None if seconds is None else round(seconds)

    def persist(self, key: str, version: Version = None, client: object = None) -> bool:
        """Remove a key's expiry, and return whether it had one."""
        with self._ignored:
            return self._cache.persist(self._key(key, version))
        return False

    def expire(
        self, key: str, timeout: Ttl | timedelta, version: Version = None, client: object = None
    ) -> bool:
        """Set a key's expiry, and return whether the key exists."""
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        return self.touch(key, seconds, version)

    def keys(self, search: str, version: Version = None, client: object = None) -> list[str]:
        """Return the keys that match a Redis pattern. This scans the bucket."""
        with self._ignored:
            return list(self._matching(search, version))
        return []

    def iter_keys(
        self, search: str, itersize: object = None, client: object = None, version: Version = None
    ) -> Iterator[str]:
        """Like `keys`, but lazily."""
        with self._ignored:
            yield from self._matching(search, version)

    def delete_pattern(
        self,
        pattern: str,
        version: Version = None,
        prefix: str | None = None,
        client: object = None,
        itersize: object = None,
    ) -> int:
        """Delete the keys that match a Redis pattern, and return their number. This scans."""
        with self._ignored:
            return self._cache.delete_pattern(self._pattern(pattern, version, prefix))
        return 0

    def _pattern(self, pattern: str, version: Version, prefix: str | None = None) -> str:
        prefix = self.key_prefix if prefix is None else prefix
        shown_version = str(self.version if version is None else version)
        return str(self.key_func(pattern, escape(prefix), escape(shown_version)))

    def _matching(self, search: str, version: Version) -> Iterator[str]:
        head = str(self.make_key("", version))
        for key in self._cache.keys(self._pattern(search, version)):
            yield self._reverse_key(key) if self._reverse_key else key.removeprefix(head)

    @property
    def lock(self) -> NoReturn:
        """Raise an AttributeError that explains why there is no lock."""
        raise NoSuchCall(
            "the cache has no lock(), because both sides of a network partition could acquire it",
            hint="Use a SQL database, as with select_for_update(), or etcd. If running the work "
            "twice is harmless, cache.add(key, True, timeout) avoids most duplicates",
        )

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
checks.log_unless_installed(checks.check_cache_locations)
