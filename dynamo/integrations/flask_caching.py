"""A Flask-Caching backend: CACHE_TYPE = "dynamo.integrations.flask_caching.DynamoCache"."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from functools import lru_cache
from typing import Any

from cachelib.serializers import BaseSerializer
from flask import Flask
from flask_caching.backends.base import BaseCache

from dynamo.client.errors import CodecError
from dynamo.integrations.cache import Cache, Ttl, pickled_integer
from dynamo.integrations.cache_errors import OPTION, IgnoredErrors
from dynamo.integrations.connections import Store, joined

Timeout = int | timedelta | None  # None selects the default, and 0 or -1 never expires
PREFIXES_MAX = 128  # the results of a callable prefix whose views are kept


class DynamoCache(BaseCache):
    """Stores values at CACHE_DYNAMO_URL, a URL or a directory. The default is DYNAMO_URL.

    CACHE_OPTIONS holds client options and IGNORE_EXCEPTIONS.
    """

    serializer = BaseSerializer()  # pickle, unless CACHE_SERIALIZER replaces it

    def __init__(
        self,
        store: Store = None,
        key_prefix: str | Callable[[], str] = "",
        default_timeout: int = 300,
        ignore_delete_many_errors: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(default_timeout, ignore_delete_many_errors)
        enabled = options.pop(OPTION, options.pop(OPTION.lower(), False))
        self._ignored = IgnoredErrors(enabled)
        self._ignored_in_delete_many = IgnoredErrors(bool(enabled or ignore_delete_many_errors))
        self.key_prefix = key_prefix
        self._with_prefix = lru_cache(PREFIXES_MAX)(
            lambda prefix: Cache(joined(store), f"flask:{prefix}:", options)
        )
        self._with_prefix("" if callable(key_prefix) else key_prefix)  # validates the settings

    @property
    def _cache(self) -> Cache:
        prefix = self.key_prefix
        return self._with_prefix(prefix() if callable(prefix) else prefix)

    @classmethod
    def factory(
        cls, app: Flask, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]
    ) -> DynamoCache:
        store = config.get("CACHE_DYNAMO_URL") or config.get("DYNAMO_URL")
        leading = [("store", store), ("key_prefix", config.get("CACHE_KEY_PREFIX") or "")]
        named: dict[str, Any] = dict(leading[len(args) :])  # CACHE_ARGS takes precedence
        return cls(*args, **named | kwargs)

    def _ttl(self, timeout: Timeout) -> Ttl:
        seconds = self._normalize_timeout(timeout)
        return None if seconds in (0, -1) else seconds  # as in the Redis backend

    @property
    def _is_pickle(self) -> bool:
        return type(self.serializer) is BaseSerializer

    def _dump(self, key: str, value: Any) -> bytes:
        data = (pickled_integer(value) if self._is_pickle else None) or self.serializer.dumps(value)
        if data is None:
            codec = type(self.serializer).__name__
            raise CodecError(f"the value for {key!r} cannot be serialized", key=key, codec=codec)
        return data

    def _load(self, data: bytes | None) -> Any:
        return None if data is None else self.serializer.loads(data)

    def get(self, key: str) -> Any:
        with self._ignored:
            return self._load(self._cache.get(key))
        return None

    def has(self, key: str) -> bool:
        with self._ignored:
            return self._cache.has(key)
        return False

    def set(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        with self._ignored:
            self._cache.set(key, self._dump(key, value), self._ttl(timeout))
            return True
        self._ignored.discard(self._cache, [key])
        return False

    def add(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        with self._ignored:
            return self._cache.add(key, self._dump(key, value), self._ttl(timeout))
        return False

    def delete(self, key: str) -> bool:
        with self._ignored:
            return self._cache.delete(key)
        return False

    def inc(self, key: str, delta: int = 1) -> Any:
        """Add to a number and keep its expiry. As in Redis, a new key never expires."""

        def incremented(data: bytes | None) -> bytes:
            return self._dump(key, (self._load(data) or 0) + delta)

        with self._ignored:
            if self._is_pickle:
                return self._load(self._cache.increment(key, delta, incremented))
            return self._load(self._cache.update(key, incremented))
        return None

    def dec(self, key: str, delta: int = 1) -> Any:
        return self.inc(key, -delta)

    def get_many(self, *keys: str) -> list[Any]:
        payloads = {}
        with self._ignored:
            payloads = self._cache.get_many(keys)
        return [self._load(payloads.get(key)) for key in keys]

    def set_many(self, mapping: dict[str, Any], timeout: Timeout = None) -> list[str]:
        items = {key: self._dump(key, value) for key, value in mapping.items()}
        with self._ignored:
            self._cache.set_many(items, self._ttl(timeout))
            return list(items)
        self._ignored.discard(self._cache, items)
        return []

    def delete_many(self, *keys: str) -> list[str]:
        with self._ignored_in_delete_many:
            self._cache.delete_many(keys)
            return list(keys)
        return []

    def clear(self) -> bool:
        with self._ignored:
            self._cache.clear(self._is_pickle)
            return True
        return False
