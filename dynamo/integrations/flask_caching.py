"""A Flask-Caching backend: CACHE_TYPE = "dynamo.integrations.flask_caching.DynamoCache"."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from cachelib.serializers import BaseSerializer
from flask import Flask
from flask_caching.backends.base import BaseCache

from dynamo.client.errors import CodecError
from dynamo.integrations.cache import Cache, Ttl
from dynamo.integrations.connections import Store

Timeout = int | timedelta | None  # None selects the default, and 0 never expires


class DynamoCache(BaseCache):
    """Stores values at CACHE_DYNAMO_URL, a URL or a directory. The default is DYNAMO_URL."""

    serializer = BaseSerializer()  # pickle, unless CACHE_SERIALIZER replaces it

    def __init__(self, store: Store = None, key_prefix: str = "", **options: Any) -> None:
        super().__init__(**options)
        self._cache = Cache(store, f"flask:{key_prefix}:")

    @classmethod
    def factory(
        cls, app: Flask, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]
    ) -> DynamoCache:
        store = config.get("CACHE_DYNAMO_URL") or config.get("DYNAMO_URL")
        return cls(**{"store": store, "key_prefix": config.get("CACHE_KEY_PREFIX") or "", **kwargs})

    def _ttl(self, timeout: Timeout) -> Ttl:
        return self._normalize_timeout(timeout) or None

    def _dump(self, key: str, value: Any) -> bytes:
        data = self.serializer.dumps(value)
        if data is None:
            codec = type(self.serializer).__name__
            raise CodecError(f"the value for {key!r} cannot be serialized", key=key, codec=codec)
        return data

    def _load(self, data: bytes | None) -> Any:
        return None if data is None else self.serializer.loads(data)

    def get(self, key: str) -> Any:
        return self._load(self._cache.get(key))

    def has(self, key: str) -> bool:
        return self._cache.has(key)

    def set(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        self._cache.set(key, self._dump(key, value), self._ttl(timeout))
        return True

    def add(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        return self._cache.add(key, self._dump(key, value), self._ttl(timeout))

    def delete(self, key: str) -> bool:
        return self._cache.delete(key)

    def inc(self, key: str, delta: int = 1) -> Any:
        """Add to a number and keep its expiry. As in Redis, a new key never expires."""
        data = self._cache.update(key, lambda old: self._dump(key, (self._load(old) or 0) + delta))
        return self._load(data)

    def dec(self, key: str, delta: int = 1) -> Any:
        return self.inc(key, -delta)

    def get_many(self, *keys: str) -> list[Any]:
        payloads = self._cache.get_many(keys)
        return [self._load(payloads.get(key)) for key in keys]

    def set_many(self, mapping: dict[str, Any], timeout: Timeout = None) -> list[str]:
        items = {key: self._dump(key, value) for key, value in mapping.items()}
        self._cache.set_many(items, self._ttl(timeout))
        return list(items)

    def delete_many(self, *keys: str) -> list[str]:
        self._cache.delete_many(keys)
        return list(keys)

    def clear(self) -> bool:
        self._cache.clear()
        return True
